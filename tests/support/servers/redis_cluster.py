"""A Redis Cluster for a test."""

from tests.support.servers.databases import Redis
from tests.support.servers.zookeeper import free_port
from tests.support.waiting import wait_until


def start_cluster(started):
    """Return three nodes, each a shard."""
    nodes, buses = [], [free_port() for _ in range(3)]
    for number, bus in enumerate(buses):
        options = f"--cluster-enabled yes --cluster-port {bus} --cluster-require-full-coverage no"
        nodes.append(started(Redis, *options.split()))
        tell(nodes[-1], "SET-CONFIG-EPOCH", number + 1)
        tell(nodes[-1], "ADDSLOTS", *range(5462 * number, min(16384, 5462 * (number + 1))))
        for other, other_bus in zip(nodes[:-1], buses, strict=False):
            tell(nodes[-1], "MEET", "127.0.0.1", other.port, other_bus)
    wait_until(lambda: all(b"state:ok\r\ncluster_slots_assigned:16384" in tell(one, "INFO") for one in nodes))
    return nodes


def tell(node, *words):
    with node.client() as client:
        return client.execute_command("CLUSTER", *words)

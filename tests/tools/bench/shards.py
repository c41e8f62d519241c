"""What a partitioner costs on each store: ``python -m tests.tools.bench.shards`` measures it on servers of its own."""

import asyncio
import statistics
import sys
import tempfile
import time
import uuid
from contextlib import AsyncExitStack, ExitStack, contextmanager
from itertools import count, product

import click

from tests.support.faults.distant import Distant
from tests.support.servers.databases import MariaDb, Postgres, Redis
from tests.support.servers.zookeeper import ZooKeeperServer
from zkcoord import Coordinator, close_connections
from zkcoord.recipes import AsyncPartitioner
from zkcoord.recipes.partitioner import assign
from zkcoord.testing import fake_store

SERVERS = {
    "redis": (Redis, "redis://127.0.0.1:{}"),
    "postgres": (Postgres, "postgresql://postgres@127.0.0.1:{}/postgres"),
    "mariadb": (MariaDb, "mysql+pymysql://root@127.0.0.1:{}/shop"),
}
STORES = ("zookeeper", *SERVERS, "sqlite", "fake")

#: Seconds after the last move. On ZooKeeper, an owner that has waited then writes down since when it holds the shard.
SETTLE_S = 5.0

#: Most requests a second of an idle member.
MOST_IDLE = 4.0

#: The member whose requests are counted. In one process with 29 others, it would renew early, as a busy process does.
MEMBER = """
import sys, threading, time, zkcoord
from zkcoord.recipes import Partitioner
hosts, path, shards, id, share = sys.argv[1:]
zkcoord.configure(hosts)
member = Partitioner(path, int(shards), id)
threading.Thread(target=member.run, args=[lambda shard: shard.lost.wait()]).start()
while len(member.owned()) != int(share):
    time.sleep(0.05)
print("even", flush=True)
"""


@contextmanager
def clients_of(store):
    """Yield a client, hosts that lead through a proxy, and that proxy. A store without a network has none."""
    with ExitStack() as stack:
        if store == "fake":
            yield stack.enter_context(fake_store()).url, None, None
        elif store == "sqlite":
            yield f"sqlite:///{stack.enter_context(tempfile.TemporaryDirectory())}/locks.db", None, None
        elif store == "zookeeper":
            server = ZooKeeperServer()
            server.start()
            stack.callback(server.stop)
            proxy = stack.enter_context(Distant(int(server.hosts.rpartition(":")[2]), 0.0))
            yield stack.enter_context(Coordinator(server.hosts)), f"127.0.0.1:{proxy.port}", proxy
        else:
            kind, form = SERVERS[store]
            port = stack.enter_context(kind()).port
            proxy = stack.enter_context(Distant(port, 0.0))
            yield form.format(port), form.format(proxy.port), proxy
        close_connections()


class Fleet(AsyncExitStack):
    """Members in this process."""

    def __init__(self, shards):
        super().__init__()
        self._path, self._shards, self._members = f"/{uuid.uuid4().hex}", shards, {}

    def add(self, client):
        id = f"member-{len(self._members)}"
        member = self._members[id] = AsyncPartitioner(self._path, self._shards, id, client=client)
        running = asyncio.create_task(member.run(lambda shard: shard.lost.wait()))
        self.push_async_callback(asyncio.wait_for, running, 60)

    async def add_process(self, hosts):
        """Start one more member in a process, and wait until it has its share. It is the one with shard 0."""
        for number in count():
            owners = assign(self._shards, [*self._members, id := f"process-{number}"])
            if owners[0] == id:
                break
        arguments = map(str, (hosts, self._path, self._shards, id, [*owners.values()].count(id)))
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", MEMBER, *arguments, stdout=asyncio.subprocess.PIPE
        )
        self.push_async_callback(process.wait)
        self.callback(process.kill)
        assert await asyncio.wait_for(process.stdout.readline(), 120)

    async def until_even(self):
        owners = assign(self._shards, self._members)
        async with asyncio.timeout(120):
            while owners != {number: id for id, one in self._members.items() for number in one.owned()}:
                await asyncio.sleep(0.01)

    async def __aexit__(self, *error):
        await asyncio.gather(*(member.stop() for member in self._members.values()))
        return await super().__aexit__(*error)


async def idle_rate(direct, proxied, proxy, members, shards, seconds):
    """Return the packets a second of one member, which has a shard and a process of its own."""
    async with Fleet(shards) as fleet:
        for _ in range(members - 1):
            fleet.add(direct)
        await fleet.until_even()
        await fleet.add_process(proxied)
        await asyncio.sleep(SETTLE_S)
        before, began = proxy.counts().packets, time.monotonic()
        await asyncio.sleep(seconds)
        return (proxy.counts().packets - before) / (time.monotonic() - began)


async def join_times(client, rounds):
    """Return the seconds from the start of a fourth member until twelve shards are evenly shared."""
    found = []
    for turn in range(rounds):
        async with Fleet(12) as fleet:
            for _ in range(3):
                fleet.add(client)
            await fleet.until_even()
            await asyncio.sleep(0.5 + 0.5 * turn / rounds)  # each phase of the others' polls
            began = time.monotonic()
            fleet.add(client)
            await fleet.until_even()
            found.append(time.monotonic() - began)
    return found


@click.command()
@click.argument("stores", nargs=-1, type=click.Choice(STORES))
@click.option("--seconds", type=click.IntRange(1), default=10, show_default=True, help="For each idle rate.")
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True, help="Of joins.")
def main(stores, seconds, rounds):
    """Count the requests of an idle member, and time a join. The exit code is 1 if a member sends too many."""
    rates = []
    for store in stores or STORES:
        with clients_of(store) as (direct, proxied, proxy):
            times = asyncio.run(join_times(direct, rounds))
            click.echo(
                f"{store}: even shares {statistics.median(times):.2f} s after a join, at most {max(times):.2f} s"
            )
            for members, shards in product((3, 30), (12, 256)) if proxy else ():
                rates.append(asyncio.run(idle_rate(direct, proxied, proxy, members, shards, seconds)))
                click.echo(f"{store}: {members} members, {shards} shards: {rates[-1]:.1f} requests a second")
    if max(rates, default=0) > MOST_IDLE:
        raise click.ClickException(f"an idle member has sent more than {MOST_IDLE:g} requests a second")


if __name__ == "__main__":
    main()

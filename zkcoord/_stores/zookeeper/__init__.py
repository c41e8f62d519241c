"""
Locks and znodes on ZooKeeper. Begin with `rules.contender` for the algorithm, or with `locks.locks` for `ZkLock`.

Each part imports only the parts in later lines:

- `locks` has the public locks and grants.
- `znodes` reads, writes and follows znodes.
- `coordinator` creates or borrows a kazoo client, and closes it.
- `session` runs acquires and heartbeats, and `monitoring` reads who holds and waits.
- `kazoo` sets kazoo up, and `rules` has the lock recipe, without I/O.
"""

from zkcoord._lock.driver import Driver, is_from_package


class ZooKeeperDriver(Driver):
    """Describes ZooKeeper, the default store: what it can do, and which clients are meant for it."""

    name = "zookeeper"
    server = "ZooKeeper server"
    can_revoke = True
    is_fair = True
    has_znodes = True

    def accepts(self, client: object) -> bool:
        """Return whether `client` is meant for ZooKeeper: None, hosts without a scheme, or a client or coordinator."""
        if isinstance(client, str):
            return "://" not in client
        return client is None or is_from_package(client, "kazoo", "zkcoord._stores.zookeeper.coordinator")


DRIVER = ZooKeeperDriver()

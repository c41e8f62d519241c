"""The table of all kinds of store."""

from zkcoord._lock.driver import Driver, comes_from
from zkcoord.leases import memory, redis, sql


class ZooKeeperDriver(Driver):
    """The first and default store. `_zk_locks.store` has its `Store`."""

    name = "zookeeper"
    server = "ZooKeeper server"
    can_revoke = True
    is_fair = True
    has_znodes = True

    def takes(self, client: object) -> bool:
        return comes_from(client, "kazoo", "zkcoord.coordinator")


ZOOKEEPER = ZooKeeperDriver()

#: The first one that takes a client gets it. SQL is last, since it takes any function.
DRIVERS: tuple[Driver, ...] = (
    ZOOKEEPER,
    redis.DRIVER,
    memory.DRIVER,
    sql.DRIVER,
)


def driver_for(client: object) -> Driver:
    """
    Return the driver for a ``client=`` or for hosts.

    What no driver takes is ZooKeeper's: its hosts have no scheme, and its refusal says what each store takes.
    """
    if client is None:
        return ZOOKEEPER
    return next((driver for driver in DRIVERS if driver.takes(client)), ZOOKEEPER)

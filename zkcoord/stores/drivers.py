"""The table of all kinds of store."""

from functools import cache

from zkcoord._lock.driver import Driver, comes_from


class ZooKeeperDriver(Driver):
    """The first and default store. `_zk_locks.store` has its `Store`."""

    name = "zookeeper"
    server = "ZooKeeper server"
    can_revoke = True
    is_fair = True
    has_znodes = True

    def takes(self, client: object) -> bool:
        if isinstance(client, str):
            return "://" not in client
        return client is None or comes_from(client, "kazoo", "zkcoord.coordinator")


ZOOKEEPER = ZooKeeperDriver()


@cache
def drivers() -> tuple[Driver, ...]:
    """Return all drivers. The first one that takes a client gets it: SQL is last, since it takes any function."""
    from zkcoord.leases import memory, redis, sql

    return ZOOKEEPER, redis.DRIVER, memory.DRIVER, sql.DRIVER


def driver_for(client: object) -> Driver:
    """
    Return the driver for a ``client=`` or for hosts.

    What no driver takes is ZooKeeper's, whose refusal says what each store takes.
    """
    if ZOOKEEPER.takes(client):  # without loading the others
        return ZOOKEEPER
    return next((driver for driver in drivers() if driver.takes(client)), ZOOKEEPER)

"""
`Driver` describes a kind of store, such as ZooKeeper or Redis: which clients are meant for it, and what it can do.

A *store* is the server that keeps the locks. A *client* is what the user passes as ``client=``, such as a URL or an
object of the store's library. A *recipe* is a tool that is built on a store, such as an election or a job. A *grant* is
what an acquire of a lock returns. A *dialect* is a way to name a lock's znodes, such as Curator's.
"""

from abc import ABC, abstractmethod
from functools import lru_cache


class Driver(ABC):
    """
    The description of one kind of store. There is one object for each kind, and the module `drivers` lists them.

    Recipes and commands ask the driver what the store can do, and never which store it is. Importing a driver
    must not import the store's client library: the driver's methods do that.
    """

    #: The store's name in the output of commands, such as "redis".
    name: str

    #: The word for one of the store's servers in messages.
    server: str = "server"

    #: Whether an operator can request that a holder releases its lock.
    can_revoke: bool = False

    #: Whether waiters always get the lock in the order in which they came.
    is_fair: bool = False

    #: Whether a grant can tie a transaction of the user's database to the lock.
    can_fence: bool = False

    #: Whether the store has a tree of znodes with sessions. Dialects, ACLs, holders' notes, the history and
    #: most recipes need that.
    has_znodes: bool = False

    @abstractmethod
    def accepts(self, client: object) -> bool:
        """Return whether a ``client=`` is meant for this store, by its scheme or type. It may still be unusable."""

    def check_exists(self, client: object) -> None:  # noqa: B027 - most stores have nothing to check
        """Raise `ConfigError` if connecting would create an empty store. Commands that only read call this."""

    def __repr__(self) -> str:
        return f"<driver {self.name}>"


def is_from_package(client: object, *packages: str) -> bool:
    """Return whether the class of a client, or one of its bases, is from one of these packages. Imports nothing."""
    cls: type = client.__class__  # unlike `type`, this sees through tracing proxies
    return _is_class_from_package(cls, packages)


@lru_cache(maxsize=128)
def _is_class_from_package(cls: type, packages: tuple[str, ...]) -> bool:
    """Return whether a class, or one of its bases, is defined in one of these packages."""
    modules = (f"{base.__module__}." for base in cls.__mro__)
    return any(module.startswith(f"{package}.") for module in modules for package in packages)

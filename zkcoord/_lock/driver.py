"""`Driver`: a kind of store, how its clients are recognised, and what it can do."""

from abc import ABC, abstractmethod
from functools import lru_cache


class Driver(ABC):
    """
    One object for each kind of store; `drivers` lists them.

    Recipes and commands ask it what the store can do, and never which one it is. To load a driver must not load the
    store's library: its methods import that.
    """

    #: In the output of commands, such as "redis".
    name: str

    #: What messages call one of its servers.
    server: str = "server"

    #: Whether a holder can be asked to give its lock back.
    can_revoke: bool = False

    #: Whether waiters always get the lock in the order in which they came.
    is_fair: bool = False

    #: Whether a grant can tie a transaction of the user's database to the lock.
    can_fence: bool = False

    #: Whether it has a tree of znodes with sessions. Dialects, ACLs, notes, the history and most recipes need that.
    has_znodes: bool = False

    @abstractmethod
    def accepts(self, client: object) -> bool:
        """Return whether a ``client=`` is meant for this store, by its scheme or type. It may still be unusable."""

    def check_exists(self, client: object) -> None:  # noqa: B027 - most stores have nothing to check
        """For commands that only look: raise `ConfigError` if connecting would create an empty store."""

    def wrong_store_warning(self, client: object) -> str:
        """For commands that have found nothing: return why the client may lead to the wrong place, or ""."""
        return ""

    def __repr__(self) -> str:
        return f"<driver {self.name}>"


def is_from_package(client: object, *packages: str) -> bool:
    """Return whether the class of a client, or one of its bases, is from one of these packages. Imports nothing."""
    cls: type = client.__class__  # which sees through tracing proxies
    return _is_from(cls, packages)


@lru_cache(maxsize=128)
def _is_from(cls: type, packages: tuple[str, ...]) -> bool:
    modules = (f"{kind.__module__}." for kind in cls.__mro__)
    return any(module.startswith(f"{package}.") for module in modules for package in packages)

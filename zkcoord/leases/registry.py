"""`Registry`: gives all lock objects of this process that have the same client one renewer, and so one pool."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Generic, TypeVar

from zkcoord._runtime import process
from zkcoord._runtime.mutex import Mutex
from zkcoord.leases.backend import Backend
from zkcoord.leases.driver import LeaseDriver

R = TypeVar("R")


class Registry(Generic[R]):
    """The renewers of this process. Thread-safe."""

    def __init__(self, make: Callable[[LeaseDriver, Backend[Any]], R]) -> None:
        self._make = make
        self._renewers: weakref.WeakValueDictionary[object, R] = weakref.WeakValueDictionary()
        self._making = Mutex()
        #: Renewers of the parent process. Kept alive, since closing their connections would close the parent's.
        self.inherited: list[R] = []
        process.in_child(self._in_child)

    def renewer_for(self, driver: LeaseDriver, client: object) -> R:
        """Return this process's renewer for a client. Clients with the same server and settings share one."""
        store = driver.backend(client)
        with self._making:
            known = self._renewers.get(store.key)
            return known or self._renewers.setdefault(store.key, self._make(driver, store))

    def all(self) -> list[R]:
        """Return the renewers of all clients."""
        return [renewer for reference in self._renewers.valuerefs() if (renewer := reference()) is not None]

    def _in_child(self) -> None:
        self._making = Mutex()  # a thread of the parent may have held the old one
        self._renewers.clear()

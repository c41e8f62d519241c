"""Where the live view of `zkcoord top` gets its locks from, and how it takes one back: on ZooKeeper, and on a URL."""

from collections.abc import Iterator
from typing import Any, Protocol

from zkcoord._lock.records import needs_zookeeper
from zkcoord._queues.deadlocks import Step, WaitGraph
from zkcoord._queues.refresh import LockReader
from zkcoord._runtime.deadline import Deadline
from zkcoord._zk_locks import operators
from zkcoord.cli.commands.history import read_events
from zkcoord.cli.commands.jobs import slots_of
from zkcoord.cli.common.connect import connected
from zkcoord.cli.common.lease_locks import LeaseReader
from zkcoord.cli.common.liveness import Connections, ask_all
from zkcoord.cli.common.options import Settings
from zkcoord.cli.common.views import Entry
from zkcoord.cli.top.keys import Intent
from zkcoord.coordinator import Coordinator
from zkcoord.errors import ConnectionLostError
from zkcoord.leases.server import LeaseServer
from zkcoord.leases.store import disown


class Source(Protocol):
    """One thread calls `act`, and another one all else."""

    #: Added to the message that a lock was broken.
    after_break: str

    def refresh(self, deadline: Deadline) -> Iterator[object]:
        """Read the changes. Yields whenever there is a partial result to show."""

    def found(self) -> dict[str, Any]:
        """Return the locks, as fields of `Seen`."""

    def waits(self) -> tuple[WaitGraph, list[tuple[Step, ...]]]:
        """Return who waits for whom, and the cycles in that."""

    def events(self, path: str, deadline: Deadline) -> tuple[Entry, ...]:
        """Return the history of the locks under a path."""

    def connections(self) -> Connections:
        """Ask which clients are alive."""

    def act(self, intent: Intent) -> bool:
        """Revoke or break. False if the holder has already released the lock."""


class ZooKeeperSource:
    after_break = ""

    def __init__(self, coordinator: Coordinator, root: str, settings: Settings) -> None:
        self._coordinator, self._settings = coordinator, settings
        self._client = coordinator.client
        self._reader = LockReader(root, slots_of)

    def refresh(self, deadline: Deadline) -> Iterator[object]:
        if not self._client.connected:
            raise ConnectionLostError("there is no connection")
        return (None for _ in self._reader.refresh(self._client, deadline) if len(self._reader.table))

    def found(self) -> dict[str, Any]:
        return {
            "rows": tuple(self._reader.table.rows()),
            "unreadable": len(self._reader.unreadable),
            "is_missing": self._reader.directories.is_missing,
        }

    def waits(self) -> tuple[WaitGraph, list[tuple[Step, ...]]]:
        return self._reader.table.graph(), self._reader.table.cycles()

    def events(self, path: str, deadline: Deadline) -> tuple[Entry, ...]:
        return tuple(read_events(self._client, path, deadline, []))

    def connections(self) -> Connections:
        return ask_all(self._settings, self._coordinator)

    def act(self, intent: Intent) -> bool:
        act = operators.break_member if intent.verb == "break" else operators.ask_back
        with connected(self._settings) as coordinator:
            return act(coordinator, intent.holder, self._settings.timeout, intent.reason)


class LeaseSource:
    after_break = "; it is free when the lease ends"

    def __init__(self, server: LeaseServer, reader: LeaseReader, settings: Settings) -> None:
        self._server, self._reader, self._settings = server, reader, settings

    def refresh(self, deadline: Deadline) -> Iterator[object]:
        self._reader.refresh(deadline)
        return iter(())

    def found(self) -> dict[str, Any]:
        return {"rows": self._reader.rows}

    def waits(self) -> tuple[WaitGraph, list[tuple[Step, ...]]]:
        return self._reader.graph, self._reader.cycles

    def events(self, path: str, deadline: Deadline) -> tuple[Entry, ...]:
        raise needs_zookeeper("the history")

    def connections(self) -> Connections:
        return Connections(is_complete=True)  # each member has the state of its lease

    def act(self, intent: Intent) -> bool:
        return disown(self._server, intent.holder, self._settings.timeout)

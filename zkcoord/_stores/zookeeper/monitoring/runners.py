"""
Relates the holder of a lock to the waits of its thread or task, where their owners differ. No I/O.

Jobs, leaders and shards hold their locks under a generated owner, and programs may name their own. The locks that their
work waits for have another owner. But each member also records its *runner*: the process, and the thread or task, that
has acquired it.

A link by the runner is only possible, never certain: a thread may acquire a lock for a named owner, and leave the work
and the release to another thread.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from zkcoord._lock.members import (
    ELECTION_OWNER_PREFIX,
    Member,
    json_object,
    leader_task_name,
    outer_run_pids_in,
)

#: Size of the caches for parsed names and data: enough for ten thousand locks.
CACHE_SIZE = 65_536

#: Names that only one task has: asyncio's default, ours, and numbered ones. anyio names a task after its function.
_OWN_NAME = re.compile(r"Task-|zkcoord-|[^.]*[-_ ]\d+\Z")

#: The beginnings of the owners of leaders and jobs, whose thread does their work until it releases the lock.
_WORKING_OWNERS = (ELECTION_OWNER_PREFIX, "slot-")

#: The beginnings of the names of threads to which an event loop gives single steps of many requests.
_LOOP_HELPERS = ("asyncio_", "uvloop_", "AnyIO worker thread")

#: Host, boot and process id.
type ProcessId = tuple[str, ...]


class Runner(NamedTuple):
    """The thread or task that has made a member. Greenlets share a thread's id, so its name counts too."""

    process: ProcessId
    thread: tuple[str, str]
    task: str | None


class WaitersByRunner:
    """The waiting members of many queues, by their runners. Each comes with the key of its owner."""

    def __init__(self, waiters: Iterable[tuple[Member, object]]) -> None:
        self._by_runner: dict[Runner, dict[str | None, list[Member]]] = {}  # and by the owner's name
        self._by_process: dict[ProcessId, dict[str, None]] = {}  # the paths, in order
        self._under: dict[
            ProcessId, dict[str, None]
        ] = {}  # likewise, by the `zkcoord run` or `cron` around them
        # A runner waits for one owner at a time. Several mean that tasks share a name, as they do under anyio.
        self._shared: set[Runner] = set()
        owners: dict[Runner, object] = {}
        for waiter, owner in waiters:
            if (runner := _runner(waiter.raw)) is None:
                continue
            if owners.setdefault(runner, owner) != owner:
                self._shared.add(runner)
            self._by_runner.setdefault(runner, {}).setdefault(waiter.owner, []).append(waiter)
            self._by_process.setdefault(runner.process, {})[waiter.path] = None
            for pid in outer_run_pids_in(waiter.raw):
                self._under.setdefault((*runner.process[:2], str(pid)), {})[waiter.path] = None

    def linked_waiters(self, holder: Member) -> list[Member]:
        """
        Return the members through which a holder's runner waits for other locks, under another owner.

        A wait for the holder's own lock does not count: that is how a dispatcher takes a lock for its next worker.
        """
        return [waiter for waiter in self._of_runner(holder) if waiter.path != holder.path]

    def waits_for_itself(self, holder: Member) -> bool:
        """Return whether a holder's runner waits for the same lock, under another owner."""
        return any(waiter.path == holder.path for waiter in self._of_runner(holder))

    def possibly_related_paths(self, holder: Member) -> list[str]:
        """Return the paths of the waiters that may be doing a holder's work, although nothing links them to it."""
        runner = _runner(holder.raw)
        if runner is None or holder.lingering_since:
            return []
        own = self._by_process.get(runner.process, {}) if holder.owner else {}
        return list(own | self._under.get(runner.process, {}))

    def _of_runner(self, holder: Member) -> list[Member]:
        runner = _runner(holder.raw)
        if runner is None or holder.lingering_since or not holder.holds:
            return []
        runners = {runner}
        if (holder.owner or "").startswith(ELECTION_OWNER_PREFIX):
            runners.add(runner._replace(task=leader_task_name(holder.path)))
        groups = (group for one in runners - self._shared for group in self._by_runner.get(one, {}).items())
        return [waiter for owner, waiters in groups if owner != holder.owner for waiter in waiters]


def may_serve_many_requests(holder: Member, waiter: Member) -> bool:
    """Return whether the runner that links two members may well stand for several requests, which proves little."""
    runner = _runner(waiter.raw)
    if runner is None:
        return False
    if runner.task is None:
        return runner.thread[1].startswith(_LOOP_HELPERS) and not (holder.owner or "").startswith(
            _WORKING_OWNERS
        )
    return not _OWN_NAME.match(runner.task)


@lru_cache(maxsize=CACHE_SIZE)
def _runner(raw: bytes) -> Runner | None:
    """Return the runner that a zkcoord member records; None for other members."""
    fields = json_object(raw) or {}
    thread = fields.get("thread")
    task = fields.get("task")
    if fields.get("v") != 1 or not isinstance(thread, dict) or "id" not in thread:
        return None
    process = tuple(str(fields.get(name))[:200] for name in ("host", "boot", "pid"))
    return Runner(process, (str(thread["id"]), str(thread.get("name"))), None if task is None else str(task))

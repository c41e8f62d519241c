"""
Links the holder of a lock to the waits of its thread or task, where their owners differ. For finding deadlocks. No I/O.

A *member* is the entry of one holder or waiter in a lock's queue, and its *owner* is the thread, task or name for which
the lock is acquired. *Jobs* (scheduled work that only one host does), elected leaders and *shards* (parts of divided
work) hold their locks under a generated owner, and programs may name their own. The locks that their work waits for
have another owner. But each member also records its *runner*: the process, and the thread or task, that has acquired
it.

A link by the runner is only possible, never certain: a thread may acquire a lock for a named owner, and leave the work
and the release to another thread. A *lingering* holder, whose lock is only kept for reuse, has no links.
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

#: Matches names that only one task has: asyncio's default, zkcoord's, and numbered ones. anyio, in contrast, names a
#: task after its function.
_UNIQUE_TASK_NAME = re.compile(r"Task-|zkcoord-|[^.]*[-_ ]\d+\Z")

#: The beginnings of the owners of leaders and jobs, whose thread does their work until it releases the lock.
_WORKING_OWNER_PREFIXES = (ELECTION_OWNER_PREFIX, "slot-")

#: The beginnings of the names of threads to which an event loop gives single steps of many requests.
_LOOP_HELPER_PREFIXES = ("asyncio_", "uvloop_", "AnyIO worker thread")

#: Host, boot and process id.
type ProcessId = tuple[str, ...]


class Runner(NamedTuple):
    """The thread or task that has made a member. Greenlets share a thread's id, so its name counts too."""

    process: ProcessId
    thread: tuple[str, str]  # id and name
    task: str | None  # the task's name; None outside a task


class WaitersByRunner:
    """
    An index of the waiting members of many queues, by their runners.

    Args:
        waiters: each waiting member, with a key that identifies its owner.
    """

    def __init__(self, waiters: Iterable[tuple[Member, object]]) -> None:
        self._by_runner: dict[Runner, dict[str | None, list[Member]]] = {}  # and by the owner's name
        # The paths that each process waits for, in order.
        self._by_process: dict[ProcessId, dict[str, None]] = {}
        # For each process of `zkcoord run` or `zkcoord cron`, the paths that its commands wait for, in order.
        self._by_outer_process: dict[ProcessId, dict[str, None]] = {}
        # The runners that wait for several owners. A real runner waits for one owner at a time, so these are tasks that
        # share a name, as they do under anyio.
        self._ambiguous_runners: set[Runner] = set()
        owners: dict[Runner, object] = {}
        for waiter, owner in waiters:
            # `raw` is the data of the member's znode.
            if (runner := _runner(waiter.raw)) is None:
                continue
            if owners.setdefault(runner, owner) != owner:
                self._ambiguous_runners.add(runner)
            self._by_runner.setdefault(runner, {}).setdefault(waiter.owner, []).append(waiter)
            self._by_process.setdefault(runner.process, {})[waiter.path] = None
            # A member also records the process ids of the zkcoord commands under which its program runs. They are taken
            # to be on the same host and boot.
            for pid in outer_run_pids_in(waiter.raw):
                self._by_outer_process.setdefault((*runner.process[:2], str(pid)), {})[waiter.path] = None

    def linked_waiters(self, holder: Member) -> list[Member]:
        """
        Return the members through which a holder's runner waits for other locks, under another owner.

        A wait for the holder's own lock does not count: that is how a dispatcher takes a lock for its next worker.
        """
        return [waiter for waiter in self._waiters_of_runner(holder) if waiter.path != holder.path]

    def waits_for_itself(self, holder: Member) -> bool:
        """Return whether a holder's runner waits for the same lock, under another owner."""
        return any(waiter.path == holder.path for waiter in self._waiters_of_runner(holder))

    def possibly_related_paths(self, holder: Member) -> list[str]:
        """
        Return the paths of the waiters that may be doing a holder's work, although nothing links them to it.

        These are the waiters in commands that the holder's process runs and, if the holder has a named owner, the
        waiters in that process itself.
        """
        runner = _runner(holder.raw)
        if runner is None or holder.lingering_since:
            return []
        same_process_paths = self._by_process.get(runner.process, {}) if holder.owner else {}
        return list(same_process_paths | self._by_outer_process.get(runner.process, {}))

    def _waiters_of_runner(self, holder: Member) -> list[Member]:
        """
        Return the members through which a holder's runner waits under another owner, for any lock.

        For an elected leader, the task that does the leader's work counts as its runner too.
        """
        runner = _runner(holder.raw)
        if runner is None or holder.lingering_since or not holder.holds:
            return []
        runners = {runner}
        if (holder.owner or "").startswith(ELECTION_OWNER_PREFIX):
            runners.add(runner._replace(task=leader_task_name(holder.path)))
        groups = (
            group
            for candidate in runners - self._ambiguous_runners
            for group in self._by_runner.get(candidate, {}).items()
        )
        return [waiter for owner, waiters in groups if owner != holder.owner for waiter in waiters]


def may_serve_many_requests(holder: Member, waiter: Member) -> bool:
    """
    Return whether the runner that links two members may stand for several requests, so that the link proves little.

    That is so for a task whose name other tasks may share. It is also so for a helper thread of an event loop, unless
    the holder is a leader or a job.
    """
    runner = _runner(waiter.raw)
    if runner is None:
        return False
    if runner.task is None:
        return runner.thread[1].startswith(_LOOP_HELPER_PREFIXES) and not (holder.owner or "").startswith(
            _WORKING_OWNER_PREFIXES
        )
    return not _UNIQUE_TASK_NAME.match(runner.task)


@lru_cache(maxsize=CACHE_SIZE)
def _runner(raw: bytes) -> Runner | None:
    """Return the runner that `raw`, the data of a zkcoord member, records; None for other members."""
    fields = json_object(raw) or {}
    thread = fields.get("thread")
    task = fields.get("task")
    # "v" is the version of zkcoord's format for a member's data.
    if fields.get("v") != 1 or not isinstance(thread, dict) or "id" not in thread:
        return None
    process = tuple(str(fields.get(name))[:200] for name in ("host", "boot", "pid"))
    return Runner(process, (str(thread["id"]), str(thread.get("name"))), None if task is None else str(task))

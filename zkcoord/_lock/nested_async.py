"""
Refuses an acquire that would wait for the ``zkcoord run`` command that has started this process.

That command holds a lock until this process ends, so waiting for the same lock would deadlock. The module
`outer_runs` finds such commands; this one reads the lock's *members*, which are its holders and waiters.
"""

from contextlib import suppress
from typing import Any

from zkcoord._lock.outer_runs import held_by_run_error, locks_held_for_us, outer_locks, would_wait_for_run
from zkcoord._lock.spec import Spec
from zkcoord._runtime.log import get_logger
from zkcoord.errors import ZkCoordError

log = get_logger("acquire")

#: Longest wait for the list of the lock's members, in seconds.
_MAX_READ_TIMEOUT_S = 10.0

#: Seconds that this list may take even if the acquire's timeout is shorter.
_MIN_READ_TIMEOUT_S = 1.0

_DEADLOCK_HINT = (
    "the `zkcoord run` that has started this process holds the lock: if its command waits for this process, as under"
    " `su -c` or `setsid -w`, both wait forever"
)


async def check_not_held_by_run_async(lock: Any, spec: Spec, timeout_s: float | None) -> None:
    """
    Raise `AlreadyHeldError` if acquiring `lock` would wait for a surrounding ``zkcoord run``.

    `timeout_s` is the acquire's timeout. An acquire that does not wait is never refused. The store is only
    read if a surrounding command holds a lock with the same path.

    A process in another POSIX session than the command's gets at most a warning, since a daemon cannot be
    distinguished from a command under ``su -c``.
    """
    # `outer_locks` returns the names of the surrounding commands' locks, each of which ends with the lock's path.
    # `spec` has the lock's options, and its `queues` have a (path, rule) for each path that it locks.
    if timeout_s == 0 or not any(name.endswith(path) for name in outer_locks() for path, _ in spec.queues):
        return
    # `locks_held_for_us` returns nothing if this process is in another POSIX session than the command's.
    if locks_held_for_us():
        if await _would_wait(lock, spec, timeout_s):
            raise held_by_run_error(spec.display_path, timeout_s)
    # The warning is only for an acquire that would wait forever.
    elif timeout_s is None:
        # An error of this read is ignored, since the acquire itself can wait until an outage is over.
        with suppress(ZkCoordError):
            if await _would_wait(lock, spec, timeout_s):
                log.warning("acquire.behind_run", path=spec.display_path, hint=_DEADLOCK_HINT)


async def _would_wait(lock: Any, spec: Spec, acquire_timeout_s: float | None) -> bool:
    """Read the lock's queue, and return whether a new acquire would wait until a surrounding ``run`` has ended."""
    timeout = (
        _MAX_READ_TIMEOUT_S
        if acquire_timeout_s is None
        else min(_MAX_READ_TIMEOUT_S, max(acquire_timeout_s, _MIN_READ_TIMEOUT_S))
    )
    members = await lock.queue(timeout=timeout)
    # The rule says for which members an acquire waits. Only a semaphore's rule has a `weight`, the permits that the
    # acquire needs, and it has a `limit` only if the caller has named the number of permits.
    permits = spec.rule.limit or 0
    if spec.rule.weight and not permits and members:  # a semaphore that uses the limit stored on the server
        permits, first_certain_token = await lock._read_stored_limit(timeout)
        if not permits:  # the acquire itself restores a lost limit, or raises
            return False
        # An older member that is listed as a waiter may be a holder, which leaves without waiting for anybody.
        members = [member for member in members if member.holds or member.token >= first_certain_token]
    return would_wait_for_run(members, spec.rule, permits)

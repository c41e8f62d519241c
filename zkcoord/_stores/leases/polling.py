"""
The rule for how long a waiter pauses between two requests, and for how long the store keeps its place meanwhile.

It does no I/O and reads no clock. After each refusal, an `Acquire` finds its `WaitMode`, and then its `WaiterEntry`,
its `QueuePosition` and its pause. A notification ends the pause early.
"""

from enum import Enum, auto
from typing import NamedTuple

from zkcoord._stores.leases.backend import NEW_WAITER_ENTRY, BusyReply, WaiterEntry

#: The pause is this share of the wait so far. A waiter that moves up starts again with short pauses, so that a lock
#: does not stay free for half a second.
_SHARE_OF_WAIT = 1 / 20

#: Longest pause, in seconds, and that of a waiter that rests. Shorter than `TURN_S`, in case a notification is lost.
_LONGEST_PAUSE_S = 0.5

#: To spare the store, a pause is at least so many seconds for each waiter of the same kind in this process.
_PAUSE_EACH_S = 0.005

#: A waiter near the front must not miss its turn. So for each one ahead, it counts at most so many for each path.
_COUNTED_EACH_AHEAD = 10

#: With notifications, waiters poll at most this often. Without them, the first waiter polls at least this often.
_BACKUP_POLL_S = 0.1

#: Shortest and longest pause of a waiter that spares connections, in seconds, and for how long its place is kept.
_SHORTEST_SPARING_S = 0.2
_LONGEST_SPARING_S = 3.0
_SPARING_KEEP_S = 3 * _LONGEST_SPARING_S

#: A place is kept for at least so many pauses.
_PAUSES_KEPT = 2

#: Seconds until the next request after an error.
RETRY_PAUSE_S = 0.1


class WaitMode(Enum):
    """How a waiter learns of its turn."""

    NOTIFIED = auto()  # from a release; it polls only in case that is lost
    POLLING = auto()  # by asking
    DISCONNECTED = auto()  # by asking rarely, with no connection in between


class WaiterCounts(NamedTuple):
    """How many acquires of this process wait on the store."""

    first: int = 0  # those that are the next of their path
    others: int = 0
    paths: int = 0


class QueuePosition(NamedTuple):
    """Where a waiter stood at the last answer."""

    since: float  # when its pauses began to grow
    is_next: bool = False
    ahead: int = 0


def wait_mode_after(answer: BusyReply, *, are_notified: bool, spares_connections: bool) -> WaitMode:
    """Return how to wait. Only a waiter with a place is notified, and only one behind others can spare a connection."""
    if spares_connections and answer.sequence and answer.waiters_ahead and not answer.is_next:
        return WaitMode.DISCONNECTED
    return WaitMode.NOTIFIED if are_notified and answer.sequence else WaitMode.POLLING


def waiter_entry_after(
    answer: BusyReply, mode: WaitMode, before: WaiterEntry, *, lease_s: float, waiters: int
) -> WaiterEntry:
    """Return the place for the next request. If this process dies, it must not block others for more than a lease."""
    if not answer.sequence:
        return before
    crowded_s = NEW_WAITER_ENTRY.ttl_s + _PAUSES_KEPT * _PAUSE_EACH_S * waiters
    wanted_s = _SPARING_KEEP_S if mode is WaitMode.DISCONNECTED else crowded_s
    return WaiterEntry(answer.sequence, min(wanted_s, max(lease_s, NEW_WAITER_ENTRY.ttl_s)))


def position_after(answer: BusyReply, mode: WaitMode, before: QueuePosition, now: float) -> QueuePosition:
    """Return the rank that an answer shows. If the line has moved, the pauses may begin to grow anew."""
    if mode is WaitMode.DISCONNECTED:
        has_moved = answer.waiters_ahead != before.ahead or not answer.owner
    else:
        has_moved_up = mode is WaitMode.POLLING and answer.waiters_ahead < before.ahead
        has_moved = has_moved_up or (answer.is_next and not before.is_next)
    return QueuePosition(now if has_moved else before.since, answer.is_next, answer.waiters_ahead)


def poll_interval_s(
    answer: BusyReply,
    mode: WaitMode,
    place: WaiterEntry,
    crowd: WaiterCounts,
    *,
    waited_s: float,
    answer_s: float,
) -> float:
    """
    Return the seconds until the next poll.

    Args:
        waited_s: the time since `QueuePosition.since`.
        answer_s: how long the answer took. A slow store is asked less often.
    """
    if mode is WaitMode.DISCONNECTED:
        wanted_s = min(max(waited_s, _SHORTEST_SPARING_S), _LONGEST_SPARING_S)
    else:
        least_s = max(_PAUSE_EACH_S * _count_alike(answer, mode, crowd), answer_s)
        wanted_s = min(answer.remaining_s, max(_own_pause_s(answer, mode, waited_s), least_s))
    return min(wanted_s, place.ttl_s / _PAUSES_KEPT)


def pause_after_error_s(*, spares_connections: bool) -> float:
    """Return the seconds until the next request, if the last one got no answer that could be used."""
    return _SHORTEST_SPARING_S if spares_connections else RETRY_PAUSE_S


def _own_pause_s(answer: BusyReply, mode: WaitMode, waited_s: float) -> float:
    """Return the pause of a process's only waiter on a fast store."""
    grown_s = min(waited_s * _SHARE_OF_WAIT, _LONGEST_PAUSE_S)
    if mode is WaitMode.NOTIFIED:
        return _LONGEST_PAUSE_S if answer.may_poll_slowly else max(grown_s, _BACKUP_POLL_S)
    return min(grown_s, _BACKUP_POLL_S) if answer.is_next else grown_s


def _count_alike(answer: BusyReply, mode: WaitMode, crowd: WaiterCounts) -> int:
    """Return with how many waiters this one shares the store's time."""
    if answer.is_next:
        return crowd.first
    if mode is WaitMode.POLLING and answer.waiters_ahead:
        return min(crowd.others, _COUNTED_EACH_AHEAD * answer.waiters_ahead * crowd.paths)
    return crowd.others

"""
How long a waiter for a lock on Redis or SQL pauses between two requests, and how long its entry in the queue lasts.

A waiter *polls*: it repeats its request, which also extends its *entry* in the store's queue. After each
`BusyReply`, a `LeaseAcquire` computes its `WaitMode`, and then its `WaiterEntry`, its `QueuePosition` and its
pause. A notification of a release ends the pause early. On a server that allows few connections, a waiter may
*save connections*, by disconnecting between its polls.

This file does no I/O and reads no clock.
"""

from enum import Enum, auto
from typing import NamedTuple

from zkcoord._stores.leases.backend import NEW_WAITER_ENTRY, BusyReply, WaiterEntry

#: The pause is this share of the wait so far. A waiter that moves up starts again with short pauses, so that a lock
#: does not stay free for half a second.
_SHARE_OF_WAIT = 1 / 20

#: Longest pause that grows with the wait, in seconds; also the pause of a notified waiter that
#: `may_poll_slowly`. Shorter than `HEAD_WAITER_GRACE_S`, in case a notification is lost.
_LONGEST_PAUSE_S = 0.5

#: To limit the store's load, a pause lasts at least this many seconds for each waiter of the same kind in this process.
_PAUSE_PER_WAITER_S = 0.005

#: A waiter near the head of the queue must not miss a free lock. So it counts at most this many waiters of
#: its process for each waiter ahead of it, and for each path.
_MAX_COUNTED_PER_WAITER_AHEAD = 10

#: Seconds. `_own_pause_s` gives a notified waiter at least this pause. Without notifications, it gives the first waiter
#: at most this pause.
_BACKUP_POLL_S = 0.1

#: Shortest and longest pause of a waiter that saves connections, in seconds, and for how long its entry is kept.
_MIN_DISCONNECTED_PAUSE_S = 0.2
_MAX_DISCONNECTED_PAUSE_S = 3.0
_DISCONNECTED_ENTRY_TTL_S = 3 * _MAX_DISCONNECTED_PAUSE_S

#: An entry is kept for at least this many pauses.
_PAUSES_PER_ENTRY_TTL = 2

#: Seconds until the next request after an error.
RETRY_PAUSE_S = 0.1


class WaitMode(Enum):
    """How a waiter learns that it can have the lock."""

    NOTIFIED = auto()  # from a release; it polls only in case that is lost
    POLLING = auto()  # by polling
    DISCONNECTED = auto()  # by polling rarely, with no connection in between


class WaiterCounts(NamedTuple):
    """How many acquires of this process wait on the store."""

    first: int = 0  # the waiters that are at the head of their lock's queue
    others: int = 0
    paths: int = 0  # for how many different locks they wait


class QueuePosition(NamedTuple):
    """A waiter's position in the store's queue at the last reply."""

    since: float  # when its pauses began to grow
    is_next: bool = False
    ahead: int = 0  # how many waiters were ahead


def wait_mode_after(reply: BusyReply, *, are_notified: bool, saves_connections: bool) -> WaitMode:
    """
    Return how to wait after a reply.

    Only a waiter with an entry, which has a sequence number, is notified. Only a waiter behind others may disconnect.
    """
    if saves_connections and reply.sequence and reply.waiters_ahead and not reply.is_next:
        return WaitMode.DISCONNECTED
    return WaitMode.NOTIFIED if are_notified and reply.sequence else WaitMode.POLLING


def waiter_entry_after(
    reply: BusyReply, mode: WaitMode, previous: WaiterEntry, *, lease_s: float, waiters: int
) -> WaiterEntry:
    """
    Return the entry for the next request. `waiters` is how many acquires of this process wait on the store.

    The more there are, the longer their pauses, and so the longer the entry lasts. But if this process dies,
    the entry must not block others for longer than a lease (the time for which a dead holder would), or than a new
    entry lasts if that is more.
    """
    # The store has reported no entry for this waiter.
    if not reply.sequence:
        return previous
    crowded_s = NEW_WAITER_ENTRY.ttl_s + _PAUSES_PER_ENTRY_TTL * _PAUSE_PER_WAITER_S * waiters
    wanted_s = _DISCONNECTED_ENTRY_TTL_S if mode is WaitMode.DISCONNECTED else crowded_s
    return WaiterEntry(reply.sequence, min(wanted_s, max(lease_s, NEW_WAITER_ENTRY.ttl_s)))


def position_after(reply: BusyReply, mode: WaitMode, previous: QueuePosition, now: float) -> QueuePosition:
    """Return the position that a reply shows. If the queue has moved, the pauses may begin to grow anew."""
    if mode is WaitMode.DISCONNECTED:
        # A reply has no `owner` while the lock is free, and is reserved for the next waiter.
        has_moved = reply.waiters_ahead != previous.ahead or not reply.owner
    else:
        has_moved_up = mode is WaitMode.POLLING and reply.waiters_ahead < previous.ahead
        has_moved = has_moved_up or (reply.is_next and not previous.is_next)
    return QueuePosition(now if has_moved else previous.since, reply.is_next, reply.waiters_ahead)


def poll_interval_s(
    reply: BusyReply,
    mode: WaitMode,
    waiter_entry: WaiterEntry,
    waiter_counts: WaiterCounts,
    *,
    waited_s: float,
    answer_s: float,
) -> float:
    """
    Return the seconds until the next poll.

    Args:
        waiter_entry: the waiter's entry, which must not expire before the poll.
        waiter_counts: the waiters of this process. The more there are, the less often each polls.
        waited_s: the time since `QueuePosition.since`.
        answer_s: how long the reply took. A slow store is polled less often.
    """
    if mode is WaitMode.DISCONNECTED:
        wanted_s = min(max(waited_s, _MIN_DISCONNECTED_PAUSE_S), _MAX_DISCONNECTED_PAUSE_S)
    else:
        min_pause_s = max(_PAUSE_PER_WAITER_S * _count_similar_waiters(reply, mode, waiter_counts), answer_s)
        # `remaining_s` is the time until the lock is free, unless its holder renews it.
        wanted_s = min(reply.remaining_s, max(_own_pause_s(reply, mode, waited_s), min_pause_s))
    return min(wanted_s, waiter_entry.ttl_s / _PAUSES_PER_ENTRY_TTL)


def pause_after_error_s(*, saves_connections: bool) -> float:
    """Return the seconds until the next request, if the last request got no usable reply."""
    return _MIN_DISCONNECTED_PAUSE_S if saves_connections else RETRY_PAUSE_S


def _own_pause_s(reply: BusyReply, mode: WaitMode, waited_s: float) -> float:
    """Return the pause of a process's only waiter on a fast store."""
    grown_s = min(waited_s * _SHARE_OF_WAIT, _LONGEST_PAUSE_S)
    if mode is WaitMode.NOTIFIED:
        # The store sets `may_poll_slowly` if a notified waiter gains nothing from frequent polls.
        return _LONGEST_PAUSE_S if reply.may_poll_slowly else max(grown_s, _BACKUP_POLL_S)
    return min(grown_s, _BACKUP_POLL_S) if reply.is_next else grown_s


def _count_similar_waiters(reply: BusyReply, mode: WaitMode, waiter_counts: WaiterCounts) -> int:
    """
    Return how many waiters of this process lengthen this waiter's pause. First waiters count only other first waiters.
    """
    if reply.is_next:
        return waiter_counts.first
    if mode is WaitMode.POLLING and reply.waiters_ahead:
        return min(
            waiter_counts.others, _MAX_COUNTED_PER_WAITER_AHEAD * reply.waiters_ahead * waiter_counts.paths
        )
    return waiter_counts.others

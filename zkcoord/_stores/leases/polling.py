"""
The rule for how long a waiter pauses between two requests, and for how long the store keeps its place meanwhile.

It does no I/O and reads no clock. After each refusal, an `Acquire` finds its `Mode`, and then its `Place`, its `Rank`
and its pause. A notification ends the pause early.
"""

from enum import Enum, auto
from typing import NamedTuple

from zkcoord._stores.leases.backend import NEWCOMER, Busy, Place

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
RETRY_S = 0.1


class Mode(Enum):
    """How a waiter learns of its turn."""

    NOTIFIED = auto()  # from a release; it polls only in case that is lost
    POLLING = auto()  # by asking
    SPARING = auto()  # by asking rarely, with no connection in between


class Crowd(NamedTuple):
    """How many acquires of this process wait on the store."""

    first: int = 0  # those that are the next of their path
    others: int = 0
    paths: int = 0


class Rank(NamedTuple):
    """Where a waiter stood at the last answer."""

    since: float  # when its pauses began to grow
    is_next: bool = False
    ahead: int = 0


def mode_after(answer: Busy, *, are_notified: bool, spares_connections: bool) -> Mode:
    """Return how to wait. Only a waiter with a place is notified, and only one behind others can spare a connection."""
    if spares_connections and answer.ticket and answer.ahead and not answer.is_next:
        return Mode.SPARING
    return Mode.NOTIFIED if are_notified and answer.ticket else Mode.POLLING


def place_after(answer: Busy, mode: Mode, before: Place, *, lease_s: float, waiters: int) -> Place:
    """Return the place for the next request. If this process dies, it must not block others for more than a lease."""
    if not answer.ticket:
        return before
    crowded_s = NEWCOMER.keep_s + _PAUSES_KEPT * _PAUSE_EACH_S * waiters
    wanted_s = _SPARING_KEEP_S if mode is Mode.SPARING else crowded_s
    return Place(answer.ticket, min(wanted_s, max(lease_s, NEWCOMER.keep_s)))


def rank_after(answer: Busy, mode: Mode, before: Rank, now: float) -> Rank:
    """Return the rank that an answer shows. If the line has moved, the pauses may begin to grow anew."""
    if mode is Mode.SPARING:
        has_moved = answer.ahead != before.ahead or not answer.owner
    else:
        has_moved_up = mode is Mode.POLLING and answer.ahead < before.ahead
        has_moved = has_moved_up or (answer.is_next and not before.is_next)
    return Rank(now if has_moved else before.since, answer.is_next, answer.ahead)


def pause_s(
    answer: Busy, mode: Mode, place: Place, crowd: Crowd, *, waited_s: float, answer_s: float
) -> float:
    """
    Return the seconds until the next poll.

    Args:
        waited_s: the time since `Rank.since`.
        answer_s: how long the answer took. A slow store is asked less often.
    """
    if mode is Mode.SPARING:
        wanted_s = min(max(waited_s, _SHORTEST_SPARING_S), _LONGEST_SPARING_S)
    else:
        least_s = max(_PAUSE_EACH_S * _count_alike(answer, mode, crowd), answer_s)
        wanted_s = min(answer.left_s, max(_own_pause_s(answer, mode, waited_s), least_s))
    return min(wanted_s, place.keep_s / _PAUSES_KEPT)


def pause_after_error_s(*, spares_connections: bool) -> float:
    """Return the seconds until the next request, if the last one got no answer that could be used."""
    return _SHORTEST_SPARING_S if spares_connections else RETRY_S


def _own_pause_s(answer: Busy, mode: Mode, waited_s: float) -> float:
    """Return the pause of a process's only waiter on a fast store."""
    grown_s = min(waited_s * _SHARE_OF_WAIT, _LONGEST_PAUSE_S)
    if mode is Mode.NOTIFIED:
        return _LONGEST_PAUSE_S if answer.may_rest else max(grown_s, _BACKUP_POLL_S)
    return min(grown_s, _BACKUP_POLL_S) if answer.is_next else grown_s


def _count_alike(answer: Busy, mode: Mode, crowd: Crowd) -> int:
    """Return with how many waiters this one shares the store's time."""
    if answer.is_next:
        return crowd.first
    if mode is Mode.POLLING and answer.ahead:
        return min(crowd.others, _COUNTED_EACH_AHEAD * answer.ahead * crowd.paths)
    return crowd.others

"""
Shows a rate limit as one member of a reservation, which sums up its starts and pauses. No I/O.

`zkcoord.recipes._rate_limit.record` describes the records.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from math import inf

from zkcoord._lock.members import LeaseClient, Member, printable
from zkcoord._lock.reservation_records import PAUSE_PREFIX, RecordsSnapshot
from zkcoord.errors import QueueConflictError
lazy from zkcoord.recipes._rate_limit.record import is_rate_record
lazy from zkcoord.recipes._rate_limit.usage import WindowUsage, usage_of
lazy from zkcoord.recipes._reservation.places import starter_of

#: The most characters of an error, which has a path twice.
_MAX_ERROR_LENGTH = 2_500


@dataclass(unsafe_hash=True)
class RateLimitMember(Member):
    """
    A whole rate limit. Its `weight` and `limit` are what the first window has used and allows.

    Attributes:
        windows: empty if it has no starts, or if a record cannot be read.
        pause: the pause that ends last.
        waiting_processes: how many processes have claimed room for a waiter.
        error: why a record cannot be read, with the remedy.
    """

    windows: tuple[WindowUsage, ...] = ()
    pause: Member | None = None
    waiting_processes: int = 0
    error: str | None = None


def rate_limit_in(members: Iterable[Member]) -> RateLimitMember | None:
    return next((member for member in members if isinstance(member, RateLimitMember)), None)


def is_pause_of_a_program(record_path: str) -> bool:
    """Return whether ``RateLimit.pause`` has written a record. The id of an operator's pause has no hyphen."""
    _, separator, pause_id = record_path.rpartition(PAUSE_PREFIX)
    return bool(separator) and "-" in pause_id and "/" not in pause_id


def summed_up(holders: Sequence[Member], survey: RecordsSnapshot) -> RateLimitMember | None:
    """
    Return one member in place of the pauses and places of a rate limit; None for any other reservation.

    `holders` has a member for each record of `survey` that has not expired, oldest first.
    """
    records = [member for member in holders if is_rate_record(_record_path(member))]
    old_starts = [member for member in holders if starter_of(member.label)]
    own_pauses = [member for member in holders if is_pause_of_a_program(_record_path(member))]
    evidence = records or old_starts or own_pauses
    if not evidence:
        return None

    newest = evidence[-1]
    pauses = [member for member in holders if member.kind == "pause"]
    rate_limit = RateLimitMember(
        newest.path,
        newest.name,
        kind="rate",
        sequence=0,
        token=0,
        holds=True,
        session=0,
        label=newest.label,
        since=newest.since,
        client=max(holders, key=_seconds_left).client,
        weight=0,
        pause=max(pauses, key=_seconds_left, default=None),
    )
    try:
        usage = usage_of(survey)
    except QueueConflictError as error:
        text = printable(str(error), _MAX_ERROR_LENGTH)
        return replace(rate_limit, label="unreadable record", note=text, error=text)

    notes = [window_text(window) for window in usage.windows]
    if rate_limit.pause is not None:
        notes.insert(0, rate_limit.pause.label or "paused")
    if usage.windows:
        rate_limit = replace(rate_limit, weight=usage.windows[0].used, limit=usage.windows[0].allowed)
    return replace(
        rate_limit, note="; ".join(notes), windows=usage.windows, waiting_processes=usage.waiting_processes
    )


def window_text(window: WindowUsage) -> str:
    return f"{window.name}: {window.used:,} of {window.allowed:,} per {window.per_s:,.10g} s"


def _record_path(member: Member) -> str:
    return f"{member.path}/{member.name}"


def _seconds_left(member: Member) -> float:
    left_s = member.client.left_s if isinstance(member.client, LeaseClient) else None
    return inf if left_s is None else left_s

"""
Turns a Redis or SQL store's listing of a lock into `Member` objects for operators, and breaks a holder for them.

A *member* is a holder or waiter. A plain lock has one holder. A semaphore or read/write lock is stored like a plain
lock with the *owner* (holder's id) `SHARED_OWNER`, whose data lists the real members, the *participants*. A holder's
*lease* expires unless the holder renews it. A `QueueEntry` with a `sequence` is a waiter; the number says when it began
to wait, in µs. An entry's `data` is the *description* of its process, in JSON. To *break* a holder is to take the lock
from it by force.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from zkcoord._lock.members import LeaseClient, Member, json_object, server_time, sole_holder
from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import (
    SHARED_OWNER,
    LockListing,
    QueueEntry,
    RecordBackend,
    broken_at_ms,
    broken_owner,
)
from zkcoord._stores.leases.lease import Renewer
from zkcoord._stores.leases.participant_backend import ParticipantsSnapshot
from zkcoord._stores.leases.shared.participants import Participants
from zkcoord._stores.leases.shared.stored_participants import queue_entries_of, stored_participants_at


def queue_and_limit_of(name: str, listing: LockListing) -> tuple[list[QueueEntry], int | None]:
    """Return the holders and waiters of a lock of any kind, and the limit if it is a semaphore; else None."""
    if not listing.queue or listing.queue[0].owner != SHARED_OWNER:
        return listing.queue, None
    participants = Participants(
        name,
        ParticipantsSnapshot(SHARED_OWNER, listing.queue[0].data.decode(errors="replace"), listing.now_us),
    )
    return queue_entries_of(participants, listing.descriptions), participants.limit


def break_holder(connection: object, renewer: Renewer, records: RecordBackend, holder: Member) -> bool:
    """Mark a holder of any kind of lock as broken, so that its next renewal fails. Return False if it holds no more."""
    at_ms = clock.wall_ns() // 1_000_000
    # "exclusive" is the kind of a plain lock's holder. Its owner is replaced by a text that has the time of the break.
    if holder.kind == "exclusive":
        return records.break_hold(connection, holder.path, holder.token, broken_owner(at_ms))
    return stored_participants_at(renewer, holder.path).break_hold(connection, holder.token, at_ms)


def members_of(path: str, entries: Iterable[QueueEntry]) -> tuple[Member, ...]:
    """Return a `Member` for each entry of the lock at `path`, in the same order."""
    return tuple(_member(path, index, entry) for index, entry in enumerate(entries))


def members_with_leases(path: str, entries: Sequence[QueueEntry]) -> tuple[Member, ...]:
    """Return a `Member` for each entry, with the state of its lease as `Member.client`."""
    return tuple(
        replace(_member(path, index, entry), client=_lease_state(entry))
        for index, entry in enumerate(entries)
    )


def _lease_state(entry: QueueEntry) -> LeaseClient:
    """
    Return the state of a holder's lease; an empty state for a waiter.

    Each renewal sets the time left to the whole lease, so the part that is missing is how long the holder has
    been silent. That needs the length of the lease, which the holder's description may lack.
    """
    if entry.sequence or entry.remaining_s is None:
        return LeaseClient()
    # The description has the length of the lease and the interval between renewals, both in seconds.
    fields = json_object(entry.data) or {}
    left_s = round(max(0.0, entry.remaining_s), 3)
    lease_s = fields.get("lease")
    renew_s = fields.get("renew")
    if not (
        isinstance(lease_s, int | float) and isinstance(renew_s, int | float) and 0 < renew_s < lease_s < 1e9
    ):
        return LeaseClient(left_s=left_s)
    # The fields are: is connected (unknown here), seconds of silence, lease, time left, interval between renewals.
    return LeaseClient(None, round(max(0.0, lease_s - left_s), 3), lease_s, left_s, renew_s)


def _member(path: str, index: int, entry: QueueEntry) -> Member:
    """
    Return the `Member` for the entry at `index` of a lock's queue: a holder, a waiter, or a holder that was broken.
    """
    # Begin with the holder of a plain lock, and then replace what differs for a waiter or a participant.
    member = sole_holder(path, entry.token, entry.data)
    if entry.sequence or entry.kind != "exclusive":
        member = replace(
            member, name=entry.owner, sequence=index, kind=entry.kind, weight=entry.weight, limit=entry.limit
        )
    if entry.sequence:
        return replace(member, holds=False, since=server_time(entry.sequence // 1000))
    # The time is 0 unless `break_holder` has marked this holder.
    if at_ms := broken_at_ms(entry.owner):
        return replace(member, lost_since=server_time(at_ms))
    return member

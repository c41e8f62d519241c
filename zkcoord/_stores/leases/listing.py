"""The members of a lock of any kind, as operators see them, and how they end a holder."""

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
    """Return the members of a lock of any kind, and the limit of a semaphore."""
    if not listing.queue or listing.queue[0].owner != SHARED_OWNER:
        return listing.queue, None
    roster = Participants(
        name,
        ParticipantsSnapshot(SHARED_OWNER, listing.queue[0].data.decode(errors="replace"), listing.now_us),
    )
    return queue_entries_of(roster, listing.descriptions), roster.limit


def break_holder(connection: object, renewer: Renewer, records: RecordBackend, holder: Member) -> bool:
    """As `RecordBackend.break_hold`, but also for a semaphore or read/write lock."""
    at_ms = clock.wall_ns() // 1_000_000
    if holder.kind == "exclusive":
        return records.break_hold(connection, holder.path, holder.token, broken_owner(at_ms))
    return stored_participants_at(renewer, holder.path).break_hold(connection, holder.token, at_ms)


def members_of(path: str, found: Iterable[QueueEntry]) -> tuple[Member, ...]:
    return tuple(_member(path, place, one) for place, one in enumerate(found))


def members_with_leases(path: str, found: Sequence[QueueEntry]) -> tuple[Member, ...]:
    """As `members_of`, with the state of each one's lease as `Member.client`."""
    return tuple(replace(_member(path, place, one), client=_client(one)) for place, one in enumerate(found))


def _client(one: QueueEntry) -> LeaseClient:
    """Each renewal sets the time left to the whole lease, so what is missing of it is the holder's silence."""
    if one.sequence or one.remaining_s is None:
        return LeaseClient()
    fields = json_object(one.data) or {}
    left_s = round(max(0.0, one.remaining_s), 3)
    lease_s = fields.get("lease")
    renew_s = fields.get("renew")
    if not (
        isinstance(lease_s, int | float) and isinstance(renew_s, int | float) and 0 < renew_s < lease_s < 1e9
    ):
        return LeaseClient(left_s=left_s)
    return LeaseClient(None, round(max(0.0, lease_s - left_s), 3), lease_s, left_s, renew_s)


def _member(path: str, place: int, one: QueueEntry) -> Member:
    member = sole_holder(path, one.token, one.data)
    if one.sequence or one.kind != "exclusive":
        member = replace(
            member, name=one.owner, sequence=place, kind=one.kind, weight=one.weight, limit=one.limit
        )
    if one.sequence:
        return replace(member, holds=False, since=server_time(one.sequence // 1000))
    if at_ms := broken_at_ms(one.owner):
        return replace(member, lost_since=server_time(at_ms))
    return member

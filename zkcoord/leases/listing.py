"""The members of a lock of any kind, as operators see them, and how they end a holder."""

from collections.abc import Iterable
from dataclasses import replace

from zkcoord._lock.members import Member, server_time, sole_holder
from zkcoord._runtime import clock
from zkcoord.leases.backend import SHARED, Records, Standing, broken_at, broken_owner
from zkcoord.leases.lease import Renewer
from zkcoord.leases.shared.steps import steps_for


def standings(connection: object, renewer: Renewer, records: Records, name: str) -> list[Standing]:
    """As `Records.queue`, but also for a semaphore or read/write lock."""
    found = records.queue(connection, name)
    if not found or found[0].owner != SHARED:
        return found
    steps = steps_for(renewer, name)
    return steps.standings(connection, steps.look(connection))


def break_holder(connection: object, renewer: Renewer, records: Records, holder: Member) -> bool:
    """As `Records.disown`, but also for a semaphore or read/write lock."""
    at_ms = clock.wall_ns() // 1_000_000
    if holder.kind == "exclusive":
        return records.disown(connection, holder.path, holder.token, broken_owner(at_ms))
    return steps_for(renewer, holder.path).disown(connection, holder.token, at_ms)


def members_of(path: str, found: Iterable[Standing]) -> tuple[Member, ...]:
    return tuple(_member(path, place, one) for place, one in enumerate(found))


def _member(path: str, place: int, one: Standing) -> Member:
    member = sole_holder(path, one.token, one.data)
    if one.ticket or one.kind != "exclusive":
        member = replace(member, name=one.owner, sequence=place, kind=one.kind)
    if one.ticket:
        return replace(member, holds=False, since=server_time(one.ticket // 1000))
    if at_ms := broken_at(one.owner):
        return replace(member, lost_since=server_time(at_ms))
    return member

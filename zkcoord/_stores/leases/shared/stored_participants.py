"""`StoredParticipants`: the changes to one path's roster. Each is made of requests to `ParticipantBackend`, and may be
repeated."""

import os
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import takewhile

from zkcoord._core.limits import SeenLimits
from zkcoord._core.names import Rule, semaphore_rule
from zkcoord._runtime.callbacks import log_later
from zkcoord._runtime.log import EventLog, get_logger
from zkcoord._stores.leases.backend import QueueEntry, broken_owner
from zkcoord._stores.leases.lease import Renewer
from zkcoord._stores.leases.participant_backend import (
    ANY_CAPACITY,
    NO_NOTIFICATIONS,
    CapacityCondition,
    ParticipantBackend,
    ParticipantEdit,
    ParticipantsSnapshot,
)
from zkcoord._stores.leases.shared.participants import (
    BROKEN,
    HOLDS,
    JOINED,
    Participant,
    Participants,
    granted_participants,
    header_of,
    join_pattern_of,
    limit_text,
    rule_of,
)
from zkcoord._stores.leases.waiters import WaiterRegistry
from zkcoord.errors import ZkCoordError

#: A limit that `resize` has set is kept for so long after the last use: longer than a yearly job pauses.
KEPT_US = 400 * 86_400 * 1_000_000


log: EventLog = get_logger("lease")

#: The limits that this process has seen, by store and path. They outlast lock objects and connections.
_limits = SeenLimits()


class StoredParticipants:
    """Has no state. `waiters` are those of this process, which are woken without a request."""

    def __init__(
        self, rosters: ParticipantBackend, waiters: WaiterRegistry, path: str, store_key: object = None
    ) -> None:
        self.participant_backend = rosters
        self._waiters = waiters
        self.path = path
        self._limit_key = store_key or rosters, path

    def _seen(self, snapshot: ParticipantsSnapshot) -> Participants:
        """Parse a roster, and remember a limit that `resize` has set."""
        roster = Participants(self.path, snapshot)
        if roster.has_persistent_limit and roster.limit:
            _limits.remember(self._limit_key, roster.limit)
        return roster

    def read(self, connection: object) -> Participants:
        return self._seen(self.participant_backend.read(connection, self.path))

    def join(
        self,
        connection: object,
        entry: ParticipantEdit,
        span_us: int,
        rule: Rule,
        head: str,
        room: CapacityCondition = ANY_CAPACITY,
    ) -> Participants:
        snapshot = self.participant_backend.join(
            connection, self.path, entry, span_us, match=join_pattern_of(rule), head=head, room=room
        )
        return self._seen(snapshot)

    def apply_edits(
        self,
        connection: object,
        edits: Sequence[ParticipantEdit],
        span_us: int,
        notified: Mapping[str, int] = NO_NOTIFICATIONS,
    ) -> Participants:
        """Make at least one edit, in their order. Return the roster after the last one."""
        most = self.participant_backend.max_edits(connection) if len(edits) > 1 else 1
        for start in range(0, len(edits), most):
            some = edits[start : start + most]
            is_last = start + most >= len(edits)
            snapshot = self.participant_backend.apply_edits(
                connection, self.path, some, span_us, notified if is_last else NO_NOTIFICATIONS
            )
        return self._seen(snapshot)

    def remove(self, connection: object, seen: Participants, gone: Sequence[Participant]) -> Participants:
        """
        Remove members that are still as they were seen, and call the waiters for which that makes room.

        An expired member that has been renewed meanwhile stays, and one that is removed cannot be renewed. So nobody
        is granted in the place of a member that believes to hold the lock. The last member takes the roster along.
        """
        owners = [one.owner for one in gone]
        free = ParticipantsSnapshot(is_changed=True)
        is_last = len(gone) == len(seen.members) and not seen.has_persistent_limit
        if is_last and self.participant_backend.delete_if_unchanged(
            connection, self.path, seen.snapshot.text, owners
        ):
            return Participants(self.path, free)
        if not gone:
            return self.read(connection)
        # Those that were ahead have been called, or never waited. The calls that can be foreseen go with the edits.
        spared = {*takewhile(lambda owner: owner not in owners, (one.owner for one in seen.members))}
        rest = [one for one in seen.members if one.owner not in owners]
        notified = {
            one: token
            for one, token in _admitted(gone, rest, seen.limit, spared)
            if one not in self._waiters.by_id
        }
        edits = [ParticipantEdit(one.owner, one.text) for one in gone]
        after = self.apply_edits(connection, edits, KEPT_US * seen.has_persistent_limit, notified)
        if after.is_unused and self.participant_backend.delete_if_unchanged(
            connection, self.path, after.snapshot.text, ()
        ):
            return Participants(self.path, free._replace(is_changed=after.snapshot.is_changed))
        if after.members and after.snapshot.is_changed:
            self._notify(connection, _admitted(gone, after.members, after.limit, {*spared, *notified}))
        return after

    def remove_expired(self, connection: object, roster: Participants, but: str = "") -> Participants:
        """Remove dead members, and a roster without members."""
        while (dead := roster.expired_members(but)) or roster.is_unused:
            roster = self.remove(connection, roster, dead)
        return roster

    def _notify(self, connection: object, waiters: Iterable[tuple[str, int]]) -> None:
        elsewhere = {}
        for owner, token in waiters:
            if here := self._waiters.by_id.get(owner):
                here[1].wake(token)
            else:
                elsewhere[owner] = token
        if elsewhere:
            self.participant_backend.notify(connection, self.path, elsewhere)

    # --- for operators

    def resize(self, connection: object, roster: Participants, limit: int) -> ZkCoordError | None:
        """Set a semaphore's limit, and keep it. Return the error if the path has another kind of lock."""
        rule = semaphore_rule(1, None)
        wanted = limit_text(limit, True)
        while True:
            roster = self.remove_expired(connection, roster)
            if error := roster.conflict_error(rule):
                return error
            if roster.limit is None:
                roster = self._create(connection, limit)
            elif (found := limit_text(roster.limit, roster.has_persistent_limit)) == wanted:
                self._notify(connection, _admitted((), roster.members, roster.limit, ()))
                return None
            else:
                # Without their state, holders above a smaller limit would be listed as waiters.
                above = [*granted_participants(roster.members, roster.limit)][
                    len([*granted_participants(roster.members, limit)]) :
                ]
                edits = [_with_state(one, HOLDS) for one in above if one.state == JOINED]
                roster = self.apply_edits(connection, [*edits, ParticipantEdit("", found, wanted)], KEPT_US)

    def restore_limit(self, connection: object, roster: Participants) -> Participants:
        """If the path is free, but this process has seen a limit of `resize` there, store that limit again."""
        if roster.snapshot.owner or not (limit := _limits.get(self._limit_key)):
            return roster
        roster = self._create(connection, limit)
        if roster.limit == limit:
            log_later(log, "semaphore.limit_restored", path=self.path, permits=limit)
        return roster

    def remove_limit(self, connection: object) -> bool:
        """Delete the limit of a semaphore without members. Return whether the path has no limit now."""
        while True:
            roster = self.remove_expired(connection, self.read(connection))
            if roster.limit is None:
                _limits.forget(self._limit_key)
                return True
            if roster.members:
                return False
            self.participant_backend.delete_if_unchanged(connection, self.path, roster.snapshot.text, ())

    def _create(self, connection: object, limit: int) -> Participants:
        """Store a limit that outlasts the members, unless the path is in use."""
        nobody = ParticipantEdit(os.urandom(16).hex(), "")
        head = header_of(semaphore_rule(1, limit), is_kept=True)
        return self.join(connection, nobody, KEPT_US, semaphore_rule(1, None), head)

    def queue_entries(self, connection: object, roster: Participants) -> list[QueueEntry]:
        """Return the living members, oldest first, with their descriptions."""
        owners = [member.owner for member in roster.members]
        return queue_entries_of(
            roster, self.participant_backend.descriptions(connection, self.path, owners) if owners else {}
        )

    def break_hold(self, connection: object, token: int, at_ms: int) -> bool:
        """As `RecordBackend.break_hold`. A writer that also reads has two members with this token."""
        roster = self.read(connection)
        while True:
            holders = roster.holders()
            found = [one for one in roster.members if one.token == token and one.owner in holders]
            found = [one for one in found if roster.remaining_s(one) > 0]
            if all(one.is_broken for one in found):
                return bool(found)
            roster = self.apply_edits(connection, [_with_state(one, f"{BROKEN}{at_ms}") for one in found], 0)


def stored_participants_at(renewer: Renewer, path: str) -> StoredParticipants:
    """Return the steps for a path. Raises `ConfigError` if the store has no rosters."""
    return StoredParticipants(renewer.participant_backend, renewer.waiters, path, renewer.store.key)


def queue_entries_of(roster: Participants, descriptions: Mapping[str, bytes]) -> list[QueueEntry]:
    """Return the living members of a roster, oldest first."""
    holders = roster.holders()
    return [
        QueueEntry(
            broken_owner(int(member.state.removeprefix(BROKEN))) if member.is_broken else member.owner,
            descriptions.get(member.owner, b""),
            token=int(member.token) if member.owner in holders else 0,
            sequence=0 if member.owner in holders else int(member.token),
            kind=member.kind,
            remaining_s=roster.remaining_s(member),
            weight=rule_of(member.demand).weight or 1,
            limit=roster.limit,
        )
        for member in roster.members
        if roster.remaining_s(member) > 0
    ]


def _admitted(
    gone: Sequence[Participant], members: list[Participant], limit: int | None, spared: Container[str]
) -> Iterator[tuple[str, int]]:
    """Yield owner and token of the members that may hold the lock without knowing it, now that others are gone."""
    if limit is None and all(member.demand == "r" for member in (*gone, *members)):
        return  # readers never wait for each other
    had_room = {one.owner for one in granted_participants([*gone, *members], limit)} if gone else ()
    for one in granted_participants(members, limit):
        if one.state == JOINED and one.owner not in spared and one.owner not in had_room:
            yield one.owner, int(one.token)


def _with_state(one: Participant, state: str) -> ParticipantEdit:
    return ParticipantEdit(one.owner, one.text, one._replace(state=state).text)

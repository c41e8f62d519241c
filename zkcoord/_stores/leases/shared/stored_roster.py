"""`StoredRoster`: the changes to one path's roster. Each is made of requests to `Rosters`, and may be repeated."""

import os
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import takewhile

from zkcoord._core.limits import SeenLimits
from zkcoord._core.names import Rule, permits
from zkcoord._runtime.callbacks import log_later
from zkcoord._runtime.log import EventLog, get_logger
from zkcoord._stores.leases.backend import Standing, broken_owner
from zkcoord._stores.leases.lease import Renewer
from zkcoord._stores.leases.rosters import ANY_ROOM, NOBODY, Edit, Room, Rosters, Snapshot
from zkcoord._stores.leases.shared.roster import (
    BROKEN,
    HOLDS,
    JOINED,
    Entry,
    Roster,
    granted,
    head_of,
    limit_text,
    match_of,
    rule_of,
)
from zkcoord._stores.leases.waiters import Waiters
from zkcoord.errors import ZkCoordError

#: A limit that `resize` has set is kept for so long after the last use: longer than a yearly job pauses.
KEPT_US = 400 * 86_400 * 1_000_000


log: EventLog = get_logger("lease")

#: The limits that this process has seen, by store and path. They outlast lock objects and connections.
_limits = SeenLimits()


class StoredRoster:
    """Has no state. `waiters` are those of this process, which are woken without a request."""

    def __init__(self, rosters: Rosters, waiters: Waiters, path: str, store_key: object = None) -> None:
        self.rosters = rosters
        self._waiters = waiters
        self.path = path
        self._limit_key = store_key or rosters, path

    def _seen(self, snapshot: Snapshot) -> Roster:
        """Parse a roster, and remember a limit that `resize` has set."""
        roster = Roster(self.path, snapshot)
        if roster.is_kept and roster.limit:
            _limits.note(self._limit_key, roster.limit)
        return roster

    def read(self, connection: object) -> Roster:
        return self._seen(self.rosters.read(connection, self.path))

    def join(
        self, connection: object, entry: Edit, span_us: int, rule: Rule, head: str, room: Room = ANY_ROOM
    ) -> Roster:
        snapshot = self.rosters.join(
            connection, self.path, entry, span_us, match=match_of(rule), head=head, room=room
        )
        return self._seen(snapshot)

    def swap(
        self, connection: object, edits: Sequence[Edit], span_us: int, notified: Mapping[str, int] = NOBODY
    ) -> Roster:
        """Make at least one edit, in their order. Return the roster after the last one."""
        most = self.rosters.most_edits(connection) if len(edits) > 1 else 1
        for start in range(0, len(edits), most):
            some = edits[start : start + most]
            is_last = start + most >= len(edits)
            snapshot = self.rosters.swap(
                connection, self.path, some, span_us, notified if is_last else NOBODY
            )
        return self._seen(snapshot)

    def remove(self, connection: object, seen: Roster, gone: Sequence[Entry]) -> Roster:
        """
        Remove members that are still as they were seen, and call the waiters for which that makes room.

        An expired member that has been renewed meanwhile stays, and one that is removed cannot be renewed. So nobody
        is granted in the place of a member that believes to hold the lock. The last member takes the roster along.
        """
        owners = [one.owner for one in gone]
        free = Snapshot(is_changed=True)
        is_last = len(gone) == len(seen.members) and not seen.is_kept
        if is_last and self.rosters.close(connection, self.path, seen.snapshot.text, owners):
            return Roster(self.path, free)
        if not gone:
            return self.read(connection)
        # Those that were ahead have been called, or never waited. The calls that can be foreseen go with the edits.
        spared = {*takewhile(lambda owner: owner not in owners, (one.owner for one in seen.members))}
        rest = [one for one in seen.members if one.owner not in owners]
        notified = {
            one: token
            for one, token in _admitted(gone, rest, seen.limit, spared)
            if one not in self._waiters.all
        }
        edits = [Edit(one.owner, one.text) for one in gone]
        after = self.swap(connection, edits, KEPT_US * seen.is_kept, notified)
        if after.is_unused and self.rosters.close(connection, self.path, after.snapshot.text, ()):
            return Roster(self.path, free._replace(is_changed=after.snapshot.is_changed))
        if after.members and after.snapshot.is_changed:
            self._notify(connection, _admitted(gone, after.members, after.limit, {*spared, *notified}))
        return after

    def tidy(self, connection: object, roster: Roster, but: str = "") -> Roster:
        """Remove dead members, and a roster without members."""
        while (dead := roster.dead(but)) or roster.is_unused:
            roster = self.remove(connection, roster, dead)
        return roster

    def _notify(self, connection: object, waiters: Iterable[tuple[str, int]]) -> None:
        elsewhere = {}
        for owner, token in waiters:
            if here := self._waiters.all.get(owner):
                here[1].wake(token)
            else:
                elsewhere[owner] = token
        if elsewhere:
            self.rosters.notify(connection, self.path, elsewhere)

    # --- for operators

    def resize(self, connection: object, roster: Roster, limit: int) -> ZkCoordError | None:
        """Set a semaphore's limit, and keep it. Return the error if the path has another kind of lock."""
        rule = permits(1, None)
        wanted = limit_text(limit, True)
        while True:
            roster = self.tidy(connection, roster)
            if error := roster.conflict(rule):
                return error
            if roster.limit is None:
                roster = self._create(connection, limit)
            elif (found := limit_text(roster.limit, roster.is_kept)) == wanted:
                self._notify(connection, _admitted((), roster.members, roster.limit, ()))
                return None
            else:
                # Without their state, holders above a smaller limit would be listed as waiters.
                above = [*granted(roster.members, roster.limit)][len([*granted(roster.members, limit)]) :]
                edits = [_with_state(one, HOLDS) for one in above if one.state == JOINED]
                roster = self.swap(connection, [*edits, Edit("", found, wanted)], KEPT_US)

    def restore_limit(self, connection: object, roster: Roster) -> Roster:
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
            roster = self.tidy(connection, self.read(connection))
            if roster.limit is None:
                _limits.forget(self._limit_key)
                return True
            if roster.members:
                return False
            self.rosters.close(connection, self.path, roster.snapshot.text, ())

    def _create(self, connection: object, limit: int) -> Roster:
        """Store a limit that outlasts the members, unless the path is in use."""
        nobody = Edit(os.urandom(16).hex(), "")
        head = head_of(permits(1, limit), is_kept=True)
        return self.join(connection, nobody, KEPT_US, permits(1, None), head)

    def standings(self, connection: object, roster: Roster) -> list[Standing]:
        """Return the living members, oldest first, with their descriptions."""
        owners = [member.owner for member in roster.members]
        return standings_of(
            roster, self.rosters.descriptions(connection, self.path, owners) if owners else {}
        )

    def disown(self, connection: object, token: int, at_ms: int) -> bool:
        """As `Records.disown`. A writer that also reads has two members with this token."""
        roster = self.read(connection)
        while True:
            holders = roster.holders()
            found = [one for one in roster.members if one.token == token and one.owner in holders]
            found = [one for one in found if roster.left_s(one) > 0]
            if all(one.is_broken for one in found):
                return bool(found)
            roster = self.swap(connection, [_with_state(one, f"{BROKEN}{at_ms}") for one in found], 0)


def stored_roster(renewer: Renewer, path: str) -> StoredRoster:
    """Return the steps for a path. Raises `ConfigError` if the store has no rosters."""
    return StoredRoster(renewer.rosters, renewer.waiters, path, renewer.store.key)


def standings_of(roster: Roster, descriptions: Mapping[str, bytes]) -> list[Standing]:
    """Return the living members of a roster, oldest first."""
    holders = roster.holders()
    return [
        Standing(
            broken_owner(int(member.state.removeprefix(BROKEN))) if member.is_broken else member.owner,
            descriptions.get(member.owner, b""),
            token=int(member.token) if member.owner in holders else 0,
            ticket=0 if member.owner in holders else int(member.token),
            kind=member.kind,
            left_s=roster.left_s(member),
            weight=rule_of(member.want).weight or 1,
            limit=roster.limit,
        )
        for member in roster.members
        if roster.left_s(member) > 0
    ]


def _admitted(
    gone: Sequence[Entry], members: list[Entry], limit: int | None, spared: Container[str]
) -> Iterator[tuple[str, int]]:
    """Yield owner and token of the members that may hold the lock without knowing it, now that others are gone."""
    if limit is None and all(member.want == "r" for member in (*gone, *members)):
        return  # readers never wait for each other
    had_room = {one.owner for one in granted([*gone, *members], limit)} if gone else ()
    for one in granted(members, limit):
        if one.state == JOINED and one.owner not in spared and one.owner not in had_room:
            yield one.owner, int(one.token)


def _with_state(one: Entry, state: str) -> Edit:
    return Edit(one.owner, one.text, one._replace(state=state).text)

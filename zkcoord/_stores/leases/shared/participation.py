"""`Participation`: one member of a semaphore or read/write lock, from joining the queue to leaving it."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import count

from zkcoord._core.names import Rule
from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import NEW_WAITER_ENTRY, BusyReply, WaiterEntry
from zkcoord._stores.leases.error_kinds import BlockedError
from zkcoord._stores.leases.participant_backend import (
    ANY_CAPACITY,
    EXPIRY_PLACEHOLDER,
    TOKEN_PLACEHOLDER,
    ParticipantEdit,
)
from zkcoord._stores.leases.shared.participants import (
    HOLDS,
    JOINED,
    Participant,
    Participants,
    capacity_condition_for,
    demand_of,
    header_of,
    rule_of,
)
from zkcoord._stores.leases.shared.stored_participants import StoredParticipants
from zkcoord.errors import ZkCoordError

#: A waiter extends its place after so many seconds. In between, it only reads.
WAITER_REFRESH_S = 1.0

#: Seconds until the next attempt while a transaction blocks the path.
_SOON_S = 0.05

#: Most requests in one `acquire` whose answers decide nothing. Usually there are none.
_ROUNDS = 6


@dataclass(unsafe_hash=True)
class QueuedReply(BusyReply):
    """The member has to wait. `owner` is the oldest holder."""

    holders: tuple[str, ...] = ()  # all that are ahead
    limit: int | None = None  # of a semaphore


@dataclass(unsafe_hash=True)
class RefusedReply(BusyReply):
    """Waiting would not help. An answer, not an exception, since the connection is sound."""

    error: ZkCoordError | None = None  # None: the member with which this one is paired is gone


class _SupersededError(Exception):
    """Ends a `acquire` whose acquire has asked again or has ended."""


def _always() -> bool:
    return True


class Participation:
    """
    The `Holding` of one member.

    Each write replaces the member's entry as it was last seen, and gives it a new serial number. So a write that
    arrives late does nothing, and the member knows from which write its lease counts. A `acquire` that has timed out
    may still run beside the next one, or after the grant. So it checks that it `is_wanted` between each read and the
    write that rests on it: it can only replace an entry from before the next `acquire`.

    Attributes:
        paired: the id of the same owner's member on the other side of a read/write lock; empty without one.
        notified_with: the token with which another client has notified this member; 0 if none has.
        wants_holder: whether a `QueuedReply` needs the holder's description, which takes a request.
    """

    paired_owner = ""
    notified_token = 0
    needs_holder_description = False
    _seen: Participants | None = None
    _token = 0  # of the grant
    _data = ""
    _written_at = float("-inf")
    _holder = "", b""

    def __init__(self, stored: StoredParticipants, rule: Rule, owner: str) -> None:
        self._stored = stored
        self._rule = rule
        self._owner = owner
        self._want = demand_of(rule)
        self._serials = count(1)

    def acquire(
        self,
        connection: object,
        name: str,
        owner: str,
        lease_s: float,
        data: str,
        waits: bool,
        place: WaiterEntry = NEW_WAITER_ENTRY,
        is_wanted: Callable[[], bool] = _always,
    ) -> int | BusyReply:
        self._data = data
        try:
            if self.paired_owner and self._want == "r":
                return self._read_under_writer(connection, lease_s, is_wanted)
            return self._take(connection, lease_s, place.ttl_s if waits else 0.0, is_wanted)
        except BlockedError as error:
            return BusyReply(_SOON_S, blocked_reason=error.reason)
        except _SupersededError:  # Return an answer, because the pool would take an error for an outage.
            return BusyReply(_SOON_S)

    def _take(
        self, connection: object, lease_s: float, keep_s: float, is_wanted: Callable[[], bool]
    ) -> int | BusyReply:
        """
        Make one request, and then more until the roster shows this member as a holder or as a waiter.

        `keep_s` is how long a waiter's place lasts. It is 0 for a try, which joins only a roster that has room for it.
        So a try that fails writes nothing, and keeps nobody else out.
        """
        is_try = not keep_s
        notified_with, self.notified_token = self.notified_token, 0
        me = self._seen and self._seen.find(self._owner)
        if not is_wanted():
            raise _SupersededError
        leased = 0  # the serial number of a write in this call that has asked for a whole lease
        if not me:
            roster, leased = self._join(connection, lease_s, None, is_try=is_try)
        elif notified_with == me.token and not me.is_broken:
            # A notification only saves a read. The rules are still checked below.
            roster, leased = self._write(connection, me, HOLDS, lease_s)
        elif keep_s and me.state == JOINED and clock.now() >= self._written_at + WAITER_REFRESH_S:
            roster, _ = self._write(connection, me, JOINED, keep_s)
        else:
            roster = self._stored.read(connection)
        for _ in range(_ROUNDS):
            roster = self._note(is_wanted, self._stored.remove_expired(connection, roster, but=self._owner))
            if self._rule.weight and self._rule.limit is None:
                roster = self._stored.restore_limit(connection, roster)
            me = roster.find(self._owner)
            error = roster.refusal_error(self._rule)
            if error or (self.paired_owner and not _is_held(roster.find(self.paired_owner))):
                self._leave(connection, is_wanted)
                return RefusedReply(0.0, error=error)
            if me is None and is_try and not roster.would_grant(self._want, beside=self.paired_owner):
                return self._behind(connection, roster, None, waits=False)
            if me is None:  # the member has expired, or the roster has changed since the join was made
                roster, leased = self._join(connection, lease_s, roster, is_try=is_try)
            elif me.is_broken:  # an operator has ended the member before it knew of its grant
                roster = self._stored.remove(connection, roster, [me])
            elif roster.may_hold(me, beside=self.paired_owner):
                # A writer takes its token only now. One from before, while the path was free, may be older than that
                # of a writer that has come and gone meanwhile.
                if me.serial == leased and (me.state == HOLDS or self._want != "w"):
                    self._token = int(me.token)
                    return self._token
                roster, leased = self._write(connection, me, HOLDS, lease_s)
            elif is_try:  # the limit has shrunk since the join, or the join had no condition
                answer = self._behind(connection, roster, me, waits=False)
                self._leave(connection, is_wanted)
                return answer
            elif (
                me.state == JOINED
                and keep_s - 2 * WAITER_REFRESH_S < roster.remaining_s(me) < keep_s + WAITER_REFRESH_S
            ):
                return self._behind(connection, roster, me, waits=True)
            else:  # a place is kept only briefly, so that a dead waiter does not hold up others for a lease
                roster, _ = self._write(connection, me, JOINED, keep_s)
        return BusyReply(WAITER_REFRESH_S)

    def _read_under_writer(
        self, connection: object, lease_s: float, is_wanted: Callable[[], bool]
    ) -> int | BusyReply:
        """Stand right behind the owner's write member, with its token, so that no other writer gets in between."""
        roster = self._stored.read(connection)
        leased = 0
        for _ in range(_ROUNDS):
            me = self._note(is_wanted, roster).find(self._owner)
            writer = roster.find(self.paired_owner)
            if writer is None or writer.is_broken:
                self._leave(connection, is_wanted)
                return RefusedReply(0.0)
            if me and me.serial == leased:
                self._token = int(me.token)
                return self._token
            if me:  # it has waited before its owner became the writer, or an answer was lost
                roster = self._stored.remove(connection, roster, [me])
                continue
            leased = next(self._serials)
            # The writer's entry changes, too. Otherwise this edit could be made twice.
            both = writer._replace(expires_at_us=int(writer.expires_at_us) + 1).text
            both += Participant(self._owner, "r", HOLDS, leased, writer.token, EXPIRY_PLACEHOLDER).text
            roster = self._stored.apply_edits(
                connection, [ParticipantEdit(self._owner, writer.text, both, self._data)], _us(lease_s)
            )
        return BusyReply(WAITER_REFRESH_S)

    def _note(self, is_wanted: Callable[[], bool], roster: Participants) -> Participants:
        if not is_wanted():
            raise _SupersededError
        self._seen = roster
        return roster

    def _join(
        self, connection: object, lease_s: float, seen: Participants | None, *, is_try: bool
    ) -> tuple[Participants, int]:
        serial = next(self._serials)
        self._written_at = clock.now()
        text = Participant(
            self._owner, self._want, JOINED, serial, TOKEN_PLACEHOLDER, EXPIRY_PLACEHOLDER
        ).text
        entry = ParticipantEdit(self._owner, "", text, self._data)
        rule = self._rule
        room = (
            capacity_condition_for(rule, seen, is_upgrade=bool(self.paired_owner)) if is_try else ANY_CAPACITY
        )
        return self._stored.join(connection, entry, _us(lease_s), rule, header_of(rule), room), serial

    def _write(
        self, connection: object, me: Participant, state: str, span_s: float
    ) -> tuple[Participants, int]:
        # Tokens of readers and writers rise in the order of their grants.
        token = TOKEN_PLACEHOLDER if state == HOLDS and not self._rule.weight else me.token
        edit, serial = self._edit(me._replace(state=state, token=token), me)
        self._written_at = clock.now()
        return self._stored.apply_edits(connection, [edit], _us(span_s)), serial

    def _edit(self, new: Participant, old: Participant) -> tuple[ParticipantEdit, int]:
        serial = next(self._serials)
        return ParticipantEdit(
            self._owner,
            old.text,
            new._replace(serial=serial, expires_at_us=EXPIRY_PLACEHOLDER).text,
            self._data,
        ), serial

    def _behind(
        self, connection: object, roster: Participants, me: Participant | None, *, waits: bool
    ) -> QueuedReply:
        """Describe the members ahead. `me` is None for a try that has not joined."""
        before = roster.members if me is None else roster.members[: roster.members.index(me)]
        before = [member for member in before if member.owner != self.paired_owner]
        holding = roster.holders()
        blockers = self._rule.blockers
        holders = tuple(member.owner for member in before if member.owner in holding)
        ahead = sum(
            member.owner not in holding and rule_of(member.demand).marker in blockers for member in before
        )
        holder = before[0].owner
        if self.needs_holder_description and self._holder[0] != holder:
            found = self._stored.participant_backend.descriptions(connection, roster.path, [holder])
            self._holder = holder, found.get(holder, b"")
        # Only the first waiter watches the leases. It notifies the others if a holder has died.
        left_s = float("inf") if ahead else min(map(roster.remaining_s, before))
        return QueuedReply(
            max(left_s, 0.001),
            holder,
            self._holder[1],
            is_next=waits and not ahead,
            waiters_ahead=ahead,
            sequence=int(me.token) if me and waits else 0,
            holders=holders,
            limit=roster.limit,
        )

    def count_available(self, most: int) -> int:
        """Return for how many more members the last roster had room, or `most` if it had only readers."""
        roster = self._seen
        if roster is None:
            return 0
        if roster.limit is None:
            return most if roster.would_grant("r") else 0
        return max(0, roster.limit - sum(int(member.demand) for member in roster.members))

    def renew(self, connection: object, name: str, owner: str, lease_s: float) -> bool:
        return bool(renew_participants(connection, [self], lease_s))

    def release(self, connection: object, name: str, owner: str, is_overdue: bool = False) -> bool:
        return self._leave(connection, _always)

    def _leave(self, connection: object, is_wanted: Callable[[], bool]) -> bool:
        """Return whether it was there. A broken member stays until its lease ends, as the holder of a plain lock."""
        roster = self._seen
        if roster is None or roster.find(self._owner) is None:
            roster = self._stored.read(connection)
        while (me := roster.find(self._owner)) and not me.is_broken:
            if not is_wanted():
                raise _SupersededError
            roster = self._stored.remove(connection, roster, [me])
            if roster.snapshot.is_changed:
                self._seen = None
                self._stored.remove_expired(connection, roster)
                return True
        return False


def renew_participants(connection: object, members: Sequence[Participation], lease_s: float) -> set[str]:
    """Extend the leases of holders of one path. Return the ids of those that still hold it."""
    stored = members[0]._stored
    renewed = set[str]()
    roster = members[0]._seen if len(members) == 1 else None
    serials: dict[Participation, int] = {}
    while True:
        roster = roster or stored.read(connection)
        entries = {one.owner: one for one in roster.members}
        edits = []
        for member in members:
            me = entries.get(member._owner)
            # With another token, it is a `join` that has arrived late, after the holder was removed.
            if me is None or me.is_broken or me.token != member._token:
                continue
            member._seen = roster
            if me.serial >= serials.get(member, me.serial + 1):  # this write, or that of a later renewal
                renewed.add(me.owner)
            else:
                edit, serials[member] = member._edit(me._replace(state=HOLDS), me)
                edits.append(edit)
        if not edits:
            return renewed
        roster = stored.apply_edits(connection, edits, _us(lease_s))


def _is_held(member: Participant | None) -> bool:
    return member is not None and not member.is_broken


def _us(seconds: float) -> int:
    return int(seconds * 1_000_000)

"""
`Participation`: one member of a semaphore or read/write lock on Redis or SQL, from joining the queue to leaving it.

A *member* is one holder or waiter. The store keeps all members of a path in one text, the *participant list*, oldest
first. A member's *entry* there has its id (called ``owner``), its demand ("r", "w" or a number of permits), its state,
a serial number, a fencing token and an expiry. The state is `JOINED` for a new entry, which may hold or wait; `HOLDS`
once it is known to hold; or *broken* after an operator has ended its hold. A holder's entry lasts for a *lease*, and a
waiter's only for a few seconds, so that a dead waiter does not block others for long. Both must be written again before
they expire.

The store only appends and replaces entries, and replies with the whole list. The client reads from that list whether it
holds the lock. Its *grant* is the moment when it gets the lock. The *paired* member is the same caller's member on the
other side of a read/write lock, during an upgrade or downgrade.

A member's `Rule` says what it wants: `weight` is its number of permits, or 0 in a read/write lock, and `limit` is the
semaphore's total according to the caller, or None. In a written entry, the store replaces `TOKEN_PLACEHOLDER` by a new
fencing token, and `EXPIRY_PLACEHOLDER` by the end of the request's time span. The first argument of a `BusyReply` is
the number of seconds until another attempt may succeed.
"""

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

#: A waiter extends its entry after this many seconds. In between, it only reads the list.
WAITER_REFRESH_S = 1.0

#: Seconds until the next attempt while a transaction blocks the path.
_BLOCKED_RETRY_S = 0.05

#: The maximum number of replies that one `Participation.acquire` examines before it has its caller try
#: again. Usually the first reply decides.
_MAX_REPLIES = 6


@dataclass(unsafe_hash=True)
class QueuedReply(BusyReply):
    """The reply to an acquire whose member has to wait. `owner` is the oldest holder."""

    holders: tuple[str, ...] = ()  # the ids of all holders ahead
    limit: int | None = None  # the semaphore's limit; None for a read/write lock


@dataclass(unsafe_hash=True)
class RefusedReply(BusyReply):
    """The reply if waiting would not help. It is no exception, since the connection is sound."""

    error: ZkCoordError | None = None  # None if the reason is that the paired member is gone


class _SupersededError(Exception):
    """Ends a call of `Participation.acquire` whose caller has made a newer call, or has given up."""


def _always() -> bool:
    """Return True: the `is_wanted` of a call that nothing supersedes."""
    return True


class Participation:
    """
    Acquires, renews and releases one member. It implements `LeaseOperations`, but ignores their `name` and `owner`.

    Each write replaces the member's entry as it was last seen, and gives it a new serial number. So a write
    that arrives late does nothing, and the member knows from which write its lease counts.

    A call of `acquire` that has timed out may still run during the next call, or after the grant. So it
    checks `is_wanted` between each read and the write that rests on that read. Thus it can only replace an
    entry from before the next call.

    Attributes:
        paired_owner: the id of the paired member; empty if there is none.
        notified_token: the token with which a release has notified this member; 0 if none has.
        needs_holder_description: whether a `QueuedReply` needs the holder's description, which takes a request.
    """

    paired_owner = ""
    notified_token = 0
    needs_holder_description = False
    _seen: Participants | None = None  # the list that this member has last seen
    _token = 0  # the grant's fencing token
    _data = ""  # this member's description, as listings show it
    _written_at = float("-inf")  # when this member last wrote its entry in an acquire
    _described_holder = "", b""  # the id and description of the holder that was last described

    def __init__(self, stored: StoredParticipants, rule: Rule, owner: str) -> None:
        self._stored = stored
        self._rule = rule
        self._owner = owner
        self._demand = demand_of(rule)
        self._serials = count(1)

    def acquire(
        self,
        connection: object,
        name: str,
        owner: str,
        lease_s: float,
        data: str,
        waits: bool,
        waiter_entry: WaiterEntry = NEW_WAITER_ENTRY,
        is_wanted: Callable[[], bool] = _always,
    ) -> int | BusyReply:
        """
        Join the queue or stay in it. Return the fencing token if this member now holds the lock, else the reason.

        This does not wait for the lock: a waiting caller calls it again at intervals, and after each notification.

        `data` is the member's description. Without `waits`, the acquire is non-blocking. With it, the store keeps the
        waiter's entry for ``waiter_entry.ttl_s``. `is_wanted` returns False once this call is superseded.
        """
        self._data = data
        try:
            # A reader with a paired writer is a downgrade. A writer with a paired reader, an upgrade, uses the queue.
            if self.paired_owner and self._demand == "r":
                return self._acquire_under_writer(connection, lease_s, is_wanted)
            return self._acquire_in_queue(
                connection, lease_s, waiter_entry.ttl_s if waits else 0.0, is_wanted
            )
        # Another transaction has kept a statement waiting for a table or row.
        except BlockedError as error:
            return BusyReply(_BLOCKED_RETRY_S, blocked_reason=error.reason)
        # Return a reply, because the connection pool would take an error for an outage.
        except _SupersededError:
            return BusyReply(_BLOCKED_RETRY_S)

    def _acquire_in_queue(
        self, connection: object, lease_s: float, waiter_ttl_s: float, is_wanted: Callable[[], bool]
    ) -> int | BusyReply:
        """
        Send requests until the list shows this member as a holder or as a waiter. Return its token, or why it has none.

        `waiter_ttl_s` is how long a waiter's entry lasts. It is 0 for a non-blocking acquire, which asks to join only a
        list in which it would be granted, so that a failure keeps nobody else out.

        The first request is a guess from the list last seen. A member without an entry joins, with a whole lease in
        case it is granted at once. One that a release has notified, with its entry's token, writes `HOLDS`, which only
        saves a read. A waiter refreshes its entry if that is due. Any other member reads.

        Each reply is then examined, and either decides or leads to one more request:

        1. Waiting would not help: the path has another kind of lock, a limit that is missing or does not suit the rule,
           or has lost the paired member. Leave.
        2. There is no entry, since it has expired or the join was refused. Join again, unless the acquire is
           non-blocking and would not be granted.
        3. An operator has broken the member before it knew of its grant. Remove the entry, in order to join anew.
        4. The member may hold the lock. Return its token if a write of this call has given it a whole lease, since the
           caller counts the lease from this call. Otherwise write `HOLDS`.
        5. A non-blocking acquire has joined but may not hold: the limit has shrunk since, or the join had no condition.
           Leave.
        6. The member has to wait. Return that, once its entry expires in about `waiter_ttl_s`. An entry with less time
           is overdue for a refresh, and one with more still has a whole lease, so these are written first.
        """
        is_non_blocking = not waiter_ttl_s
        notified_token, self.notified_token = self.notified_token, 0
        own_entry = self._seen and self._seen.find(self._owner)
        if not is_wanted():
            raise _SupersededError
        # The serial number of the last write in this call that has requested a whole lease; 0 if there was none.
        lease_serial = 0
        if not own_entry:
            participants, lease_serial = self._join(
                connection, lease_s, None, is_non_blocking=is_non_blocking
            )
        elif notified_token == own_entry.token and not own_entry.is_broken:
            participants, lease_serial = self._write(connection, own_entry, HOLDS, lease_s)
        elif (
            waiter_ttl_s and own_entry.state == JOINED and clock.now() >= self._written_at + WAITER_REFRESH_S
        ):
            participants, _ = self._write(connection, own_entry, JOINED, waiter_ttl_s)
        else:
            participants = self._stored.read(connection)
        for _ in range(_MAX_REPLIES):
            participants = self._record_seen(
                is_wanted, self._stored.remove_expired(connection, participants, except_owner=self._owner)
            )
            # This caller has not named the semaphore's limit. If the store has lost the limit that this process has
            # seen there, write it again.
            if self._rule.weight and self._rule.limit is None:
                participants = self._stored.restore_limit(connection, participants)
            own_entry = participants.find(self._owner)
            error = participants.refusal_error(self._rule)
            if error or (self.paired_owner and not _is_held(participants.find(self.paired_owner))):
                self._leave(connection, is_wanted)
                return RefusedReply(0.0, error=error)
            if (
                own_entry is None
                and is_non_blocking
                and not participants.would_grant(self._demand, ignored_owner=self.paired_owner)
            ):
                return self._queued_reply(connection, participants, None, waits=False)
            if own_entry is None:
                participants, lease_serial = self._join(
                    connection, lease_s, participants, is_non_blocking=is_non_blocking
                )
            elif own_entry.is_broken:
                participants = self._stored.remove(connection, participants, [own_entry])
            elif participants.may_hold(own_entry, ignored_owner=self.paired_owner):
                # A writer gets its token only now, by a write with the state `HOLDS`. A token from its join, while the
                # path was free, may be older than that of a writer that has come and gone meanwhile.
                if own_entry.serial == lease_serial and (own_entry.state == HOLDS or self._demand != "w"):
                    self._token = int(own_entry.token)
                    return self._token
                participants, lease_serial = self._write(connection, own_entry, HOLDS, lease_s)
            elif is_non_blocking:
                reply = self._queued_reply(connection, participants, own_entry, waits=False)
                self._leave(connection, is_wanted)
                return reply
            elif (
                own_entry.state == JOINED
                and waiter_ttl_s - 2 * WAITER_REFRESH_S
                < participants.remaining_s(own_entry)
                < waiter_ttl_s + WAITER_REFRESH_S
            ):
                return self._queued_reply(connection, participants, own_entry, waits=True)
            else:
                participants, _ = self._write(connection, own_entry, JOINED, waiter_ttl_s)
        # The replies have decided nothing, so the caller tries again.
        return BusyReply(WAITER_REFRESH_S)

    def _acquire_under_writer(
        self, connection: object, lease_s: float, is_wanted: Callable[[], bool]
    ) -> int | BusyReply:
        """
        Acquire the read side while the paired member holds the write side. Return the token, or why there is none.

        The reader's entry is inserted right behind the writer's, with the same token, so that no other writer
        gets in between.
        """
        participants = self._stored.read(connection)
        lease_serial = 0  # the serial number of this call's last write
        for _ in range(_MAX_REPLIES):
            own_entry = self._record_seen(is_wanted, participants).find(self._owner)
            writer = participants.find(self.paired_owner)
            if writer is None or writer.is_broken:
                self._leave(connection, is_wanted)
                return RefusedReply(0.0)
            if own_entry and own_entry.serial == lease_serial:
                self._token = int(own_entry.token)
                return self._token
            # The reader was already waiting when its caller became the writer, or a reply was lost.
            if own_entry:
                participants = self._stored.remove(connection, participants, [own_entry])
                continue
            lease_serial = next(self._serials)
            # The writer's entry changes, too: it expires 1 µs later. Otherwise the text that this edit replaces would
            # still be there, and the edit could be made twice.
            both_entries = writer._replace(expires_at_us=int(writer.expires_at_us) + 1).text
            both_entries += Participant(
                self._owner, "r", HOLDS, lease_serial, writer.token, EXPIRY_PLACEHOLDER
            ).text
            participants = self._stored.apply_edits(
                connection,
                [ParticipantEdit(self._owner, writer.text, both_entries, self._data)],
                _to_microseconds(lease_s),
            )
        return BusyReply(WAITER_REFRESH_S)

    def _record_seen(self, is_wanted: Callable[[], bool], participants: Participants) -> Participants:
        """Remember and return the list last seen. Raises `_SupersededError` if this call is superseded."""
        if not is_wanted():
            raise _SupersededError
        self._seen = participants
        return participants

    def _join(
        self, connection: object, lease_s: float, seen: Participants | None, *, is_non_blocking: bool
    ) -> tuple[Participants, int]:
        """
        Request that this member's entry be appended, with a whole lease. Return the new list and the entry's serial.

        The store may have refused the entry. `seen` is the list from the previous reply in this call, if there was any.
        """
        serial = next(self._serials)
        self._written_at = clock.now()
        text = Participant(
            self._owner, self._demand, JOINED, serial, TOKEN_PLACEHOLDER, EXPIRY_PLACEHOLDER
        ).text
        # An edit has the member's id, the old text, the new text and the member's description.
        entry = ParticipantEdit(self._owner, "", text, self._data)
        rule = self._rule
        # The store appends the entry only if the list meets this condition. For a non-blocking acquire, that is room
        # for an immediate grant. `ANY_CAPACITY` is always met.
        condition = (
            capacity_condition_for(rule, seen, is_upgrade=bool(self.paired_owner))
            if is_non_blocking
            else ANY_CAPACITY
        )
        # If the path is free, the store begins a new list with the rule's header, which names its kind and limit.
        return self._stored.join(
            connection, entry, _to_microseconds(lease_s), rule, header_of(rule), condition
        ), serial

    def _write(
        self, connection: object, own_entry: Participant, state: str, ttl_s: float
    ) -> tuple[Participants, int]:
        """
        Rewrite this member's entry with `state`, to expire in `ttl_s`. Return the new list and the write's serial.

        The store changes nothing if the entry is no longer `own_entry`.
        """
        # Tokens of readers and writers rise in the order of their grants.
        token = TOKEN_PLACEHOLDER if state == HOLDS and not self._rule.weight else own_entry.token
        edit, serial = self._edit(own_entry._replace(state=state, token=token), own_entry)
        self._written_at = clock.now()
        return self._stored.apply_edits(connection, [edit], _to_microseconds(ttl_s)), serial

    def _edit(self, new: Participant, old: Participant) -> tuple[ParticipantEdit, int]:
        """
        Return the edit that replaces `old` by `new`, with a new expiry and the next serial number; and that number.
        """
        serial = next(self._serials)
        return ParticipantEdit(
            self._owner,
            old.text,
            new._replace(serial=serial, expires_at_us=EXPIRY_PLACEHOLDER).text,
            self._data,
        ), serial

    def _queued_reply(
        self, connection: object, participants: Participants, own_entry: Participant | None, *, waits: bool
    ) -> QueuedReply:
        """
        Return the reply that describes the members ahead of this one.

        `own_entry` is None for a non-blocking acquire that has not joined.
        """
        members_ahead = (
            participants.members
            if own_entry is None
            else participants.members[: participants.members.index(own_entry)]
        )
        members_ahead = [member for member in members_ahead if member.owner != self.paired_owner]
        holder_ids = participants.holders()
        # A rule's `marker` names its kind of member, such as reader. `blockers` has the markers that this member must
        # wait for, so a reader does not count the readers that wait ahead of it.
        blockers = self._rule.blockers
        holders = tuple(member.owner for member in members_ahead if member.owner in holder_ids)
        waiters_ahead = sum(
            member.owner not in holder_ids and rule_of(member.demand).marker in blockers
            for member in members_ahead
        )
        holder = members_ahead[0].owner
        if self.needs_holder_description and self._described_holder[0] != holder:
            descriptions = self._stored.participant_backend.descriptions(
                connection, participants.path, [holder]
            )
            self._described_holder = holder, descriptions.get(holder, b"")
        # Only the first waiter watches the leases. It notifies the others if a holder has died.
        remaining_s = float("inf") if waiters_ahead else min(map(participants.remaining_s, members_ahead))
        return QueuedReply(
            max(remaining_s, 0.001),
            holder,
            self._described_holder[1],
            is_next=waits and not waiters_ahead,
            waiters_ahead=waiters_ahead,
            # The token in a waiter's entry serves as its sequence number in the queue.
            sequence=int(own_entry.token) if own_entry and waits else 0,
            holders=holders,
            limit=participants.limit,
        )

    def count_available(self, max_count: int) -> int:
        """
        Return how many more members the list that was last seen could grant at once.

        After a grant, that many of the acquires that queue inside this process may go on to the store. For a semaphore,
        it is the number of free permits. For a read/write lock, it is `max_count` if there were only readers, and
        otherwise 0.
        """
        participants = self._seen
        if participants is None:
            return 0
        if participants.limit is None:
            return max_count if participants.would_grant("r") else 0
        return max(0, participants.limit - sum(int(member.demand) for member in participants.members))

    def renew(self, connection: object, name: str, owner: str, lease_s: float) -> bool:
        """Extend this member's lease. Return False if it no longer holds the lock."""
        return bool(renew_participants(connection, [self], lease_s))

    def release(self, connection: object, name: str, owner: str, is_overdue: bool = False) -> bool:
        """Leave the queue, as a holder or waiter. Return whether this call has removed the entry."""
        return self._leave(connection, _always)

    def _leave(self, connection: object, is_wanted: Callable[[], bool]) -> bool:
        """
        Remove this member's entry, and notify the waiters that may then hold the lock. Return whether it was removed.

        A member that an operator has broken stays until its lease expires, like the holder of a plain lock.
        """
        participants = self._seen
        if participants is None or participants.find(self._owner) is None:
            participants = self._stored.read(connection)
        while (own_entry := participants.find(self._owner)) and not own_entry.is_broken:
            if not is_wanted():
                raise _SupersededError
            participants = self._stored.remove(connection, participants, [own_entry])
            # Nothing has changed if the entry was no longer as it was seen. Then try again with the list in the reply.
            if participants.snapshot.is_changed:
                self._seen = None
                self._stored.remove_expired(connection, participants)
                return True
        return False


def renew_participants(connection: object, members: Sequence[Participation], lease_s: float) -> set[str]:
    """
    Extend the leases of several holders of one path. Return the ids of the members that still hold the lock.

    A write does nothing if the entry has changed since it was read, so it is repeated until a reply shows it.
    """
    stored = members[0]._stored
    renewed = set[str]()
    # A single member begins with the list that it has last seen, which saves a read.
    participants = members[0]._seen if len(members) == 1 else None
    written_serials: dict[Participation, int] = {}
    while True:
        participants = participants or stored.read(connection)
        entries = {entry.owner: entry for entry in participants.members}
        edits = []
        for member in members:
            stored_entry = entries.get(member._owner)
            # An entry with another token comes from a join that has arrived late, after the holder was removed.
            if stored_entry is None or stored_entry.is_broken or stored_entry.token != member._token:
                continue
            member._seen = participants
            # True if the entry shows this call's write, or that of a later renewal. False before this call has written.
            if stored_entry.serial >= written_serials.get(member, stored_entry.serial + 1):
                renewed.add(stored_entry.owner)
            else:
                edit, written_serials[member] = member._edit(stored_entry._replace(state=HOLDS), stored_entry)
                edits.append(edit)
        if not edits:
            return renewed
        participants = stored.apply_edits(connection, edits, _to_microseconds(lease_s))


def _is_held(member: Participant | None) -> bool:
    """Return whether a member is in the list, and no operator has broken it."""
    return member is not None and not member.is_broken


def _to_microseconds(seconds: float) -> int:
    return int(seconds * 1_000_000)

"""
`StoredParticipants`: reads and changes the holders and waiters of a semaphore or read/write lock on Redis or SQL.

The store keeps them in one text, the *participant list*, whose *header* names the kind of lock. Each holder or waiter
is a *member*, with an entry in the list that expires unless it is written again. A member's ``owner`` is its id, and
its description is stored apart from the list. An *edit* replaces a part of the text if that part is still there. A
semaphore's *limit* is its number of permits; a *persistent* limit was set by `resize`, and stays in the store without
members. A *snapshot* is the store's reply, with what is at the path after the request.

A member's ``demand`` is "r" to read, "w" to write, or a number of permits, and its *rule* says whom it must wait for.
Its ``state`` is `JOINED` for a new entry, which may hold or wait, `HOLDS` if it is known to hold, or `BROKEN` with a
time after an operator has ended its hold. A member is *granted* if the members ahead of it let it hold the lock.

An entry also has a *token*, a rising number: a holder's fencing token, or a waiter's sequence number. To *notify* a
waiter is to wake it before its next poll, and send it the token of its entry. If that matches the entry that the waiter
last saw, it saves a read, and writes itself as a holder at once. It still checks the list in the reply.

Each method is made of requests to the store's `ParticipantBackend`, and is safe to repeat.
"""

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
    is_uncontended,
    join_pattern_of,
    limit_text,
    rule_of,
)
from zkcoord._stores.leases.waiters import WaiterRegistry
from zkcoord.errors import ZkCoordError

#: A persistent limit is kept for this many µs after its last use. So it survives if it is used only once a year.
PERSISTENT_LIMIT_TTL_US = 400 * 86_400 * 1_000_000


log: EventLog = get_logger("lease")

#: The persistent limits that this process has seen, by store and path. They outlast lock objects and connections.
_limits = SeenLimits()


class StoredParticipants:
    """
    The operations on one path's participant list. It keeps no copy of the list.

    `waiters` has the waiters of this process, which are woken without a request. `store_key` identifies the
    store under which a persistent limit is remembered.
    """

    def __init__(
        self,
        participant_backend: ParticipantBackend,
        waiters: WaiterRegistry,
        path: str,
        store_key: object = None,
    ) -> None:
        self.participant_backend = participant_backend
        self._waiters = waiters
        self.path = path
        self._limit_key = store_key or participant_backend, path

    def _parse_snapshot(self, snapshot: ParticipantsSnapshot) -> Participants:
        """Parse the store's reply. If it has a persistent limit, remember that for `restore_limit`."""
        participants = Participants(self.path, snapshot)
        if participants.has_persistent_limit and participants.limit:
            _limits.remember(self._limit_key, participants.limit)
        return participants

    def read(self, connection: object) -> Participants:
        return self._parse_snapshot(self.participant_backend.read(connection, self.path))

    def join(
        self,
        connection: object,
        entry: ParticipantEdit,
        span_us: int,
        rule: Rule,
        header: str,
        condition: CapacityCondition = ANY_CAPACITY,
    ) -> Participants:
        """
        Append ``entry.new`` to the list, and return the list afterwards. The entry expires in `span_us`.

        If the path is free, the store begins a list with `header`, unless that is empty. It appends to an existing list
        only if that has the kind and limit of `rule`, does not have this member yet, and meets `condition`. A refusal
        is no error: the returned list then lacks the entry.

        `condition` is for a non-blocking acquire. It demands room for an immediate grant, so that a failed attempt
        writes nothing and keeps nobody out. Every list meets the default.
        """
        snapshot = self.participant_backend.join(
            connection,
            self.path,
            entry,
            span_us,
            match=join_pattern_of(rule),
            header=header,
            condition=condition,
        )
        return self._parse_snapshot(snapshot)

    def apply_edits(
        self,
        connection: object,
        edits: Sequence[ParticipantEdit],
        span_us: int,
        notified: Mapping[str, int] = NO_NOTIFICATIONS,
    ) -> Participants:
        """
        Send one or more edits in their order, in as many requests as the store needs. Return the list afterwards.

        New expiries are `span_us` from now. `notified` has tokens by the ids of waiters. These are notified
        with the last request, if that changes the list.
        """
        batch_size = self.participant_backend.max_edits(connection) if len(edits) > 1 else 1
        for start in range(0, len(edits), batch_size):
            batch = edits[start : start + batch_size]
            is_last = start + batch_size >= len(edits)
            snapshot = self.participant_backend.apply_edits(
                connection, self.path, batch, span_us, notified if is_last else NO_NOTIFICATIONS
            )
        return self._parse_snapshot(snapshot)

    def remove(self, connection: object, seen: Participants, gone: Sequence[Participant]) -> Participants:
        """
        Remove the members `gone` of the list `seen`, and notify the waiters that may then hold. Return the new list.

        A member is removed only if its entry is still as it was seen. So an expired member that has been renewed
        meanwhile stays, and a member that is removed cannot be renewed. Thus nobody is granted instead of a member that
        believes that it holds the lock.

        1. If neither a member nor a persistent limit would remain, delete the whole list, in one request. That fails if
           the list has changed; without any `gone`, there is then nothing to do but read it again.
        2. Otherwise, delete the entries. The same request notifies other processes' waiters that are next by `seen`.
        3. If the list has turned out unused after all, delete it.
        4. The list may have differed from `seen`. So notify the waiters that step 2 has not foreseen, and those of this
           process, which need no request.
        """
        gone_ids = [member.owner for member in gone]
        # An empty snapshot describes a free path.
        free_path = ParticipantsSnapshot(is_changed=True)
        leaves_list_unused = len(gone) == len(seen.members) and not seen.has_persistent_limit
        if leaves_list_unused and self.participant_backend.delete_if_unchanged(
            connection, self.path, seen.snapshot.text, gone_ids
        ):
            return Participants(self.path, free_path)
        if not gone:
            return self.read(connection)
        # The members ahead of the removed ones gain nothing: they have been notified before, or never waited.
        ids_ahead = {
            *takewhile(lambda member_id: member_id not in gone_ids, (member.owner for member in seen.members))
        }
        remaining = [member for member in seen.members if member.owner not in gone_ids]
        notified = {
            member_id: token
            for member_id, token in _newly_granted(gone, remaining, seen.limit, ids_ahead)
            if member_id not in self._waiters.by_id
        }
        # An edit without a new text deletes the entry.
        edits = [ParticipantEdit(member.owner, member.text) for member in gone]
        # A write keeps the list for at least this long. With 0, it asks for no more time.
        span_us = PERSISTENT_LIMIT_TTL_US if seen.has_persistent_limit else 0
        updated = self.apply_edits(connection, edits, span_us, notified)
        if updated.is_unused and self.participant_backend.delete_if_unchanged(
            connection, self.path, updated.snapshot.text, ()
        ):
            return Participants(self.path, free_path._replace(is_changed=updated.snapshot.is_changed))
        if updated.members and updated.snapshot.is_changed:
            self._notify(
                connection, _newly_granted(gone, updated.members, updated.limit, {*ids_ahead, *notified})
            )
        return updated

    def remove_expired(
        self, connection: object, participants: Participants, except_owner: str = ""
    ) -> Participants:
        """Remove expired members other than `except_owner`, and an unused list. Return the new list."""
        while (expired := participants.expired_members(except_owner)) or participants.is_unused:
            participants = self.remove(connection, participants, expired)
        return participants

    def _notify(self, connection: object, waiters: Iterable[tuple[str, int]]) -> None:
        """Wake waiters, given as (id, token): those of this process directly, others through the store."""
        remote_tokens = {}
        for owner, token in waiters:
            # `by_id` has a pair for each waiter: its path, and its acquire.
            if local_waiter := self._waiters.by_id.get(owner):
                local_waiter[1].wake(token)
            else:
                remote_tokens[owner] = token
        if remote_tokens:
            self.participant_backend.notify(connection, self.path, remote_tokens)

    # --- for operators

    def resize(self, connection: object, participants: Participants, limit: int) -> ZkCoordError | None:
        """
        Give a semaphore a persistent limit, and notify the waiters that fit into it.

        Return the error if the path has another kind of lock; else None.

        Each pass makes one change: it creates the list on a free path, or replaces the limit of an existing one. The
        change does nothing if another client was faster, so passes repeat until a reply shows the new limit.
        """
        # This rule has a weight of 1 and no limit, so it fits any semaphore.
        rule = semaphore_rule(1, None)
        new_limit_text = limit_text(limit, True)
        while True:
            participants = self.remove_expired(connection, participants)
            if error := participants.conflict_error(rule):
                return error
            if participants.limit is None:
                participants = self._create_with_limit(connection, limit)
            elif (
                old_limit_text := limit_text(participants.limit, participants.has_persistent_limit)
            ) == new_limit_text:
                self._notify(connection, _newly_granted((), participants.members, participants.limit, ()))
                return None
            else:
                # Mark the holders above a smaller limit with `HOLDS`. Otherwise they would be listed as waiters.
                granted_before = [*granted_participants(participants.members, participants.limit)]
                granted_after = [*granted_participants(participants.members, limit)]
                above_new_limit = granted_before[len(granted_after) :]
                edits = [_with_state(member, HOLDS) for member in above_new_limit if member.state == JOINED]
                # The last edit belongs to no member: it replaces the limit in the list's header.
                participants = self.apply_edits(
                    connection,
                    [*edits, ParticipantEdit("", old_limit_text, new_limit_text)],
                    PERSISTENT_LIMIT_TTL_US,
                )

    def restore_limit(self, connection: object, participants: Participants) -> Participants:
        """
        If the path is free, but this process has seen a persistent limit there, store that again. Return the list.

        The limit is gone if the store has lost its data, or after `PERSISTENT_LIMIT_TTL_US` without use. (Another
        process's `remove_limit` looks the same.) A semaphore that names no limit of its own calls this whenever it
        acquires or counts permits, since it would otherwise fail.
        """
        # A snapshot's `owner` is no member's id. It says what kind of thing is at the path, and is empty if nothing is.
        if participants.snapshot.owner or not (limit := _limits.get(self._limit_key)):
            return participants
        participants = self._create_with_limit(connection, limit)
        if participants.limit == limit:
            log_later(log, "semaphore.limit_restored", path=self.path, permits=limit)
        return participants

    def remove_limit(self, connection: object) -> bool:
        """
        Delete the limit of a semaphore without members. Return whether the path has no limit now.

        The delete does nothing if the list has changed, so the next read decides. This process then forgets the limit,
        or `restore_limit` would bring it back.
        """
        while True:
            participants = self.remove_expired(connection, self.read(connection))
            if participants.limit is None:
                _limits.forget(self._limit_key)
                return True
            if participants.members:
                return False
            self.participant_backend.delete_if_unchanged(
                connection, self.path, participants.snapshot.text, ()
            )

    def _create_with_limit(self, connection: object, limit: int) -> Participants:
        """Store an empty list with a persistent limit, unless the path is in use. Return what is there."""
        # A join begins the list. Its entry has a random id and no text, so it adds no member.
        empty_entry = ParticipantEdit(os.urandom(16).hex(), "")
        header = header_of(semaphore_rule(1, limit), is_kept=True)
        return self.join(connection, empty_entry, PERSISTENT_LIMIT_TTL_US, semaphore_rule(1, None), header)

    def queue_entries(self, connection: object, participants: Participants) -> list[QueueEntry]:
        """Return the members that have not expired, oldest first. Reads their descriptions from the store."""
        owners = [member.owner for member in participants.members]
        return queue_entries_of(
            participants,
            self.participant_backend.descriptions(connection, self.path, owners) if owners else {},
        )

    def break_hold(self, connection: object, token: int, at_ms: int) -> bool:
        """
        Mark the holder with this token as broken by an operator at `at_ms`. Return False if there is no such holder.

        Its entry keeps its expiry. A writer that also holds the read side has two members with this token.
        """
        participants = self.read(connection)
        # An edit does nothing if the holder has renewed its entry meanwhile. Repeat until all matches are marked.
        while True:
            holders = participants.holders()
            matches = [
                member for member in participants.members if member.token == token and member.owner in holders
            ]
            matches = [member for member in matches if participants.remaining_s(member) > 0]
            if all(member.is_broken for member in matches):
                return bool(matches)
            participants = self.apply_edits(
                connection, [_with_state(member, f"{BROKEN}{at_ms}") for member in matches], 0
            )


def stored_participants_at(renewer: Renewer, path: str) -> StoredParticipants:
    """Return the operations on a path's list. Raises `ConfigError` for Redlock, which has none."""
    return StoredParticipants(renewer.participant_backend, renewer.waiters, path, renewer.store.key)


def queue_entries_of(participants: Participants, descriptions: Mapping[str, bytes]) -> list[QueueEntry]:
    """
    Return the members that have not expired as entries for a listing, oldest first.

    The stored token is a holder's fencing token, and a waiter's sequence number.
    """
    holders = participants.holders()
    return [
        QueueEntry(
            # Listings recognize a broken hold by a special owner, which includes the time of the break.
            broken_owner(int(member.state.removeprefix(BROKEN))) if member.is_broken else member.owner,
            descriptions.get(member.owner, b""),
            token=int(member.token) if member.owner in holders else 0,
            sequence=0 if member.owner in holders else int(member.token),
            kind=member.kind,
            remaining_s=participants.remaining_s(member),
            # The rule of a reader or writer has the weight 0.
            weight=rule_of(member.demand).weight or 1,
            limit=participants.limit,
        )
        for member in participants.members
        if participants.remaining_s(member) > 0
    ]


def _newly_granted(
    gone: Sequence[Participant], members: list[Participant], limit: int | None, skipped: Container[str]
) -> Iterator[tuple[str, int]]:
    """
    Yield (id, token) of the waiters to notify: the `members` that may hold the lock only now that `gone` have left.

    If `gone` is empty, as after a resize, these are all members that may hold the lock and are not marked as
    holders. The ids in `skipped` are left out.
    """
    if gone and is_uncontended([*gone, *members], limit):
        return  # nobody has waited
    # This puts `gone` at the front. So members that were ahead of them may seem newly granted, and belong in `skipped`.
    granted_before = (
        {member.owner for member in granted_participants([*gone, *members], limit)} if gone else ()
    )
    for member in granted_participants(members, limit):
        if member.state == JOINED and member.owner not in skipped and member.owner not in granted_before:
            yield member.owner, int(member.token)


def _with_state(member: Participant, state: str) -> ParticipantEdit:
    return ParticipantEdit(member.owner, member.text, member._replace(state=state).text)

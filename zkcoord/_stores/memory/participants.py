"""
`MemoryParticipantBackend`: stores semaphores and read/write locks in a `MemoryStore`, for tests.

The holders and waiters of such a lock, its *members*, are stored as one text, the *participant list*. The list is kept
as the data of the lock's holder, whose owner is then `SHARED_OWNER`. The store only appends to that text and replaces
parts of it; clients decide who holds the lock. Each member also has a description, apart from the list.

In each method, `name` is the lock's path. A write keeps the list for at least `span_us`. In the new text, it
replaces placeholders by a new token, and by the time at which `span_us` has passed.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import CHANNEL_CHARS, SHARED_OWNER
from zkcoord._stores.leases.participant_backend import (
    ANY_CAPACITY,
    EXPIRY_PLACEHOLDER,
    NO_NOTIFICATIONS,
    PARTICIPANTS_END,
    TOKEN_PLACEHOLDER,
    CapacityCondition,
    ParticipantEdit,
    ParticipantsSnapshot,
)
from zkcoord._stores.memory.store import MemoryConnection, MemoryStore, OwnerEntry


class MemoryParticipantBackend:
    """The `ParticipantBackend` of a `MemoryStore`. Each method is one atomic request."""

    def join(
        self,
        connection: MemoryConnection,
        name: str,
        entry: ParticipantEdit,
        span_us: int,
        *,
        match: str,
        header: str,
        condition: CapacityCondition = ANY_CAPACITY,
    ) -> ParticipantsSnapshot:
        """
        Append ``entry.new`` to the list, and return the path's state afterwards.

        The list must contain `match`, meet `condition`, and not have this member yet. If the path is
        free, begin a list with `header`, unless that is empty. In all other cases, change nothing.
        """
        with _request(connection, "join"):
            snapshot = _snapshot(connection.store, name)
            # An edit has the member's id (`owner`), the `old` and the `new` text, and the member's description
            # (`data`). The condition limits the sum of the costs of certain strings in the list.
            may_append = (
                match in snapshot.text
                and entry.owner not in snapshot.text
                and condition.is_met_by(snapshot.text)
            )
            if not snapshot.owner and header:
                # An earlier list that has expired may have left its descriptions.
                connection.store.lock_state(name).descriptions.clear()
                text_before = header
            elif snapshot.owner == SHARED_OWNER and may_append:
                # The list ends with `PARTICIPANTS_END`, so the entry goes before that.
                text_before = snapshot.text.removesuffix(PARTICIPANTS_END)
            else:
                return snapshot
            return _save(
                connection.store,
                name,
                text_before + _prepare_edit(connection.store, name, entry, span_us) + PARTICIPANTS_END,
                span_us,
            )

    def apply_edits(
        self,
        connection: MemoryConnection,
        name: str,
        edits: Sequence[ParticipantEdit],
        span_us: int,
        notified: Mapping[str, int] = NO_NOTIFICATIONS,
    ) -> ParticipantsSnapshot:
        """
        Apply each edit whose old text is still in the list, and return the path's state afterwards.

        If the list has changed, notify the waiters in `notified`, which has tokens by id.
        """
        with _request(connection, "swap"):
            snapshot = _snapshot(connection.store, name)
            text = snapshot.text
            for edit in edits:
                if snapshot.owner == SHARED_OWNER and edit.old in text:
                    text = text.replace(edit.old, _prepare_edit(connection.store, name, edit, span_us))
            if text == snapshot.text:
                return snapshot
            _notify(connection.store, notified)
            return _save(connection.store, name, text, span_us)

    def max_edits(self, connection: MemoryConnection) -> int:
        """Return how many edits one `apply_edits` may have: as many as on Redis."""
        return 256

    def read(self, connection: MemoryConnection, name: str) -> ParticipantsSnapshot:
        with _request(connection, "look"):
            return _snapshot(connection.store, name)

    def delete_if_unchanged(
        self, connection: MemoryConnection, name: str, text: str, owners: Collection[str]
    ) -> bool:
        """Delete the list and all descriptions if the list is exactly `text`. Return whether it was."""
        with _request(connection, "close"):
            # The first two fields of a snapshot are the owner and the text.
            is_same = _snapshot(connection.store, name)[:2] == (SHARED_OWNER, text)
            if is_same:
                state = connection.store.lock_state(name)
                state.holder = None
                state.descriptions = {}
            return is_same

    def descriptions(
        self, connection: MemoryConnection, name: str, owners: Sequence[str]
    ) -> Mapping[str, bytes]:
        """Return the descriptions of all members by id, not only of `owners`."""
        with _request(connection, "descriptions"):
            return {**connection.store.lock_state(name).descriptions}

    def notify(self, connection: MemoryConnection, name: str, tokens: Mapping[str, int]) -> None:
        with _request(connection, "call"):
            _notify(connection.store, tokens)


@contextmanager
def _request(connection: MemoryConnection, kind: str) -> Iterator[None]:
    """
    Run the ``with`` block as one atomic request, and then report the reply to the pool, which restarts its timeout.

    `kind` names the request, for a subclass of the store that injects faults.
    """
    with connection.store.atomic_operation(connection, kind):
        yield
    connection.on_reply()


def _notify(store: MemoryStore, tokens: Mapping[str, int]) -> None:
    """Send each waiter in `tokens` its id and token, if its process listens."""
    for owner, token in tokens.items():
        # A waiter's process listens on a channel that is named after the first characters of the waiter's id.
        if listener := store.listeners.get(owner[:CHANNEL_CHARS]):
            listener.notifications.put(f"{owner} {token}")


def _snapshot(store: MemoryStore, name: str) -> ParticipantsSnapshot:
    """Return the holder's owner and data, with the store's time; an empty snapshot for a free path."""
    # `lock_state` first drops a holder that has expired.
    holder = store.lock_state(name).holder
    return (
        ParticipantsSnapshot(holder.owner, holder.data.decode(), int(store.wall() * 1e6))
        if holder
        else ParticipantsSnapshot()
    )


def _prepare_edit(store: MemoryStore, name: str, edit: ParticipantEdit, span_us: int) -> str:
    """
    Store or delete the member's description as an edit says. Return the edit's new text, with its placeholders filled.
    """
    state = store.lock_state(name)
    if edit.data:
        state.descriptions[edit.owner] = edit.data.encode()
    elif not edit.new:
        state.descriptions.pop(edit.owner, None)
    if TOKEN_PLACEHOLDER in edit.new:
        state.token = store.unique_time_us()
    return edit.new.replace(TOKEN_PLACEHOLDER, str(state.token)).replace(
        EXPIRY_PLACEHOLDER, str(int(store.wall() * 1e6) + span_us)
    )


def _save(store: MemoryStore, name: str, text: str, span_us: int) -> ParticipantsSnapshot:
    """Store `text` as the path's list, and return the new snapshot. Never shortens its lifetime."""
    state = store.lock_state(name)
    expires_at = clock.now() + span_us / 1e6
    state.holder = OwnerEntry(
        SHARED_OWNER, text.encode(), max(expires_at, state.holder.expires_at if state.holder else expires_at)
    )
    return _snapshot(store, name)._replace(is_changed=True)

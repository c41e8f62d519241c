"""`MemoryParticipantBackend`: semaphores and read/write locks in a `MemoryStore`."""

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
    """The `ParticipantBackend` of a `MemoryStore`. The roster is the data of the lock's holder."""

    def join(
        self,
        connection: MemoryConnection,
        name: str,
        entry: ParticipantEdit,
        span_us: int,
        *,
        match: str,
        head: str,
        room: CapacityCondition = ANY_CAPACITY,
    ) -> ParticipantsSnapshot:
        with _request(connection, "join"):
            found = _snapshot(connection.store, name)
            may_append = match in found.text and entry.owner not in found.text and room.is_met_by(found.text)
            if not found.owner and head:
                connection.store.lock_state(name).descriptions.clear()
            elif found.owner == SHARED_OWNER and may_append:
                head = found.text.removesuffix(PARTICIPANTS_END)
            else:
                return found
            return _save(
                connection.store,
                name,
                head + _made(connection.store, name, entry, span_us) + PARTICIPANTS_END,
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
        with _request(connection, "swap"):
            found = _snapshot(connection.store, name)
            text = found.text
            for edit in edits:
                if found.owner == SHARED_OWNER and edit.old in text:
                    text = text.replace(edit.old, _made(connection.store, name, edit, span_us))
            if text == found.text:
                return found
            _notify(connection.store, notified)
            return _save(connection.store, name, text, span_us)

    def max_edits(self, connection: MemoryConnection) -> int:
        return 256

    def read(self, connection: MemoryConnection, name: str) -> ParticipantsSnapshot:
        with _request(connection, "look"):
            return _snapshot(connection.store, name)

    def delete_if_unchanged(
        self, connection: MemoryConnection, name: str, text: str, owners: Collection[str]
    ) -> bool:
        with _request(connection, "close"):
            is_same = _snapshot(connection.store, name)[:2] == (SHARED_OWNER, text)
            if is_same:
                entry = connection.store.lock_state(name)
                entry.holder = None
                entry.descriptions = {}
            return is_same

    def descriptions(
        self, connection: MemoryConnection, name: str, owners: Sequence[str]
    ) -> Mapping[str, bytes]:
        with _request(connection, "descriptions"):
            return {**connection.store.lock_state(name).descriptions}

    def notify(self, connection: MemoryConnection, name: str, tokens: Mapping[str, int]) -> None:
        with _request(connection, "call"):
            _notify(connection.store, tokens)


@contextmanager
def _request(connection: MemoryConnection, kind: str) -> Iterator[None]:
    with connection.store.atomic_operation(connection, kind):
        yield
    connection.on_reply()


def _notify(store: MemoryStore, tokens: Mapping[str, int]) -> None:
    for owner, token in tokens.items():
        if listener := store.listeners.get(owner[:CHANNEL_CHARS]):
            listener.notifications.put(f"{owner} {token}")


def _snapshot(store: MemoryStore, name: str) -> ParticipantsSnapshot:
    holder = store.lock_state(name).holder
    return (
        ParticipantsSnapshot(holder.owner, holder.data.decode(), int(store.wall() * 1e6))
        if holder
        else ParticipantsSnapshot()
    )


def _made(store: MemoryStore, name: str, edit: ParticipantEdit, span_us: int) -> str:
    """Change the description as an edit says; return its new text without placeholders."""
    entry = store.lock_state(name)
    if edit.data:
        entry.descriptions[edit.owner] = edit.data.encode()
    elif not edit.new:
        entry.descriptions.pop(edit.owner, None)
    if TOKEN_PLACEHOLDER in edit.new:
        entry.token = store.unique_time_us()
    return edit.new.replace(TOKEN_PLACEHOLDER, str(entry.token)).replace(
        EXPIRY_PLACEHOLDER, str(int(store.wall() * 1e6) + span_us)
    )


def _save(store: MemoryStore, name: str, text: str, span_us: int) -> ParticipantsSnapshot:
    entry = store.lock_state(name)
    ends = clock.now() + span_us / 1e6
    entry.holder = OwnerEntry(
        SHARED_OWNER, text.encode(), max(ends, entry.holder.expires_at if entry.holder else ends)
    )
    return _snapshot(store, name)._replace(is_changed=True)

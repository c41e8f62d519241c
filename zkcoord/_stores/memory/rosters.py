"""`MemoryRosters`: semaphores and read/write locks in a `MemoryStore`."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import CHANNEL, SHARED
from zkcoord._stores.leases.rosters import ANY_ROOM, END, EXPIRY, NEW_TOKEN, NOBODY, Edit, Room, Snapshot
from zkcoord._stores.memory.store import Claim, MemoryConnection, MemoryStore


class MemoryRosters:
    """The `Rosters` of a `MemoryStore`. The roster is the data of the lock's holder."""

    def join(
        self,
        connection: MemoryConnection,
        name: str,
        entry: Edit,
        span_us: int,
        *,
        match: str,
        head: str,
        room: Room = ANY_ROOM,
    ) -> Snapshot:
        with _request(connection, "join"):
            found = _snapshot(connection.store, name)
            may_append = match in found.text and entry.owner not in found.text and room.is_in(found.text)
            if not found.owner and head:
                connection.store.entry(name).descriptions.clear()
            elif found.owner == SHARED and may_append:
                head = found.text.removesuffix(END)
            else:
                return found
            return _save(
                connection.store, name, head + _made(connection.store, name, entry, span_us) + END, span_us
            )

    def swap(
        self,
        connection: MemoryConnection,
        name: str,
        edits: Sequence[Edit],
        span_us: int,
        notified: Mapping[str, int] = NOBODY,
    ) -> Snapshot:
        with _request(connection, "swap"):
            found = _snapshot(connection.store, name)
            text = found.text
            for edit in edits:
                if found.owner == SHARED and edit.old in text:
                    text = text.replace(edit.old, _made(connection.store, name, edit, span_us))
            if text == found.text:
                return found
            _notify(connection.store, notified)
            return _save(connection.store, name, text, span_us)

    def most_edits(self, connection: MemoryConnection) -> int:
        return 256

    def read(self, connection: MemoryConnection, name: str) -> Snapshot:
        with _request(connection, "look"):
            return _snapshot(connection.store, name)

    def close(self, connection: MemoryConnection, name: str, text: str, owners: Collection[str]) -> bool:
        with _request(connection, "close"):
            is_same = _snapshot(connection.store, name)[:2] == (SHARED, text)
            if is_same:
                entry = connection.store.entry(name)
                entry.holder = None
                entry.descriptions = {}
            return is_same

    def descriptions(
        self, connection: MemoryConnection, name: str, owners: Sequence[str]
    ) -> Mapping[str, bytes]:
        with _request(connection, "descriptions"):
            return {**connection.store.entry(name).descriptions}

    def notify(self, connection: MemoryConnection, name: str, tokens: Mapping[str, int]) -> None:
        with _request(connection, "call"):
            _notify(connection.store, tokens)


@contextmanager
def _request(connection: MemoryConnection, kind: str) -> Iterator[None]:
    with connection.store.step(connection, kind):
        yield
    connection.on_answer()


def _notify(store: MemoryStore, tokens: Mapping[str, int]) -> None:
    for owner, token in tokens.items():
        if listener := store.listeners.get(owner[:CHANNEL]):
            listener.calls.put(f"{owner} {token}")


def _snapshot(store: MemoryStore, name: str) -> Snapshot:
    holder = store.entry(name).holder
    return Snapshot(holder.owner, holder.data.decode(), int(store.wall() * 1e6)) if holder else Snapshot()


def _made(store: MemoryStore, name: str, edit: Edit, span_us: int) -> str:
    """Change the description as an edit says; return its new text without placeholders."""
    entry = store.entry(name)
    if edit.data:
        entry.descriptions[edit.owner] = edit.data.encode()
    elif not edit.new:
        entry.descriptions.pop(edit.owner, None)
    if NEW_TOKEN in edit.new:
        entry.token = store.stamp_us()
    return edit.new.replace(NEW_TOKEN, str(entry.token)).replace(
        EXPIRY, str(int(store.wall() * 1e6) + span_us)
    )


def _save(store: MemoryStore, name: str, text: str, span_us: int) -> Snapshot:
    entry = store.entry(name)
    ends = clock.now() + span_us / 1e6
    entry.holder = Claim(SHARED, text.encode(), max(ends, entry.holder.ends if entry.holder else ends))
    return _snapshot(store, name)._replace(is_changed=True)

"""
The stored form of a reservation at PATH. No I/O.

``PATH/%line`` is an ordinary lock, which orders the callers and supplies the tokens. Its records are the places,
``PATH/%place-TOKEN``, and the pauses, ``PATH/%pause-ID``. No name is used twice: a new znode starts at version 0 again,
so a late delete could hit it. `zkcoord.quote` never returns these names.

A call that must wait holds the lock ``PATH/%names/HASH``, so that only one call of a name stands in line. That lock has
no records, and no count depends on it.
"""

import re
from hashlib import sha256
from typing import Literal, NamedTuple

from zkcoord._core.paths import parent
from zkcoord._lock import identity
from zkcoord._lock.records import StoredRecord
from zkcoord.errors import QueueConflictError

QUEUE_LOCK_SUFFIX = "/%line"
PLACE_PREFIX = "/%place-"
PAUSE_PREFIX = "/%pause-"
NAME_LOCKS_SEGMENT = "%names"

#: How each record begins. The number is its lifetime from its last write; 0 = for ever. Lua reads this, too.
LIFETIME_PATTERN = '{"v":1,"recipe":"reservation","ttl_ms":([0-9]+)'
_LIFETIME = re.compile(LIFETIME_PATTERN.encode())

#: Why a reservation is read. To "take" needs the newest records, the server's time, and a path without another use. To
#: "give back" needs only those records. To "show" needs no right to write, and then may go by this host's clock.
#: To "renew", or to see whether a place has ended, is as to "take", whatever else uses the path.
type ReadPurpose = Literal["take", "renew", "give back", "show"]


class RecordsSnapshot(NamedTuple):
    """Records by path, and the server's time when they were read; 0 if that is unknown."""

    records: dict[str, StoredRecord]
    now_ms: int

    def expired(self) -> dict[str, StoredRecord]:
        return {path: one for path, one in self.records.items() if is_expired(one, self.now_ms)}


class FirstPlace(NamedTuple):
    """A reservation's first place, to write in one request. The server puts a new token between `head` and `tail`."""

    head: bytes
    tail: bytes
    version: int


def is_reservation_record(path: str) -> bool:
    """Whether a path is that of a place or a pause."""
    return path.startswith((PLACE_PREFIX, PAUSE_PREFIX), path.rfind("/"))


def queue_lock_of(record: str) -> str:
    """Return the lock that the path of a place or a pause belongs to."""
    return parent(record) + QUEUE_LOCK_SUFFIX


def name_lock_path(path: str, holder: str) -> str:
    return f"{path}/{NAME_LOCKS_SEGMENT}/{sha256(holder.encode()).hexdigest()[:32]}"


def is_name_lock(path: str) -> bool:
    """Whether a path is that of a name's lock. Listings leave these out."""
    return f"/{NAME_LOCKS_SEGMENT}/" in path


def has_holder_name(holder: str, data: bytes) -> bool:
    """Whether the data of a member of the line has this name. `Member.label` may be cut short."""
    return identity.decode(data).get("label") == holder


def expires_at_ms(record: StoredRecord) -> int | None:
    """Return when a record expires; None if it never does, or this release cannot read it."""
    found = _LIFETIME.match(record.data)
    return record.changed_ms + int(found[1]) if found and int(found[1]) else None


def is_expired(record: StoredRecord, now_ms: int) -> bool:
    return (end := expires_at_ms(record)) is not None and end <= now_ms


def other_use_error(path: str) -> QueueConflictError:
    return QueueConflictError(path, (), "a lock, a job or another recipe, so it cannot be a reservation")

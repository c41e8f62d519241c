"""
The paths and records in which a reservation at PATH is stored. No I/O.

A *reservation* is held by names instead of processes, and so outlives a process. A *place* is one name's hold
on it, and a *pause* keeps new places from being granted. Each is stored as a *record*, a small value at a
path, which can have a lifetime.

``PATH/%line`` is an ordinary lock, the *queue lock*, which orders the callers and supplies the fencing *tokens*,
numbers that grow with each new holder. The places are at ``PATH/%place-TOKEN``, and the pauses at ``PATH/%pause-ID``.
No record's name is used twice: a new znode starts at version 0 again, so a late delete of the old record could hit the
new one. `zkcoord.quote`, which escapes a user's text for a path, never returns these names.

A call that must wait holds its *name lock*, ``PATH/%names/HASH``, so that only one call of each name waits
for the queue lock. A name lock has no records, and no count depends on it.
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

#: How each record begins. The number is its lifetime in ms from its last write; 0 = forever. Lua reads this, too.
LIFETIME_PATTERN = '{"v":1,"recipe":"reservation","ttl_ms":([0-9]+)'
_LIFETIME_REGEX = re.compile(LIFETIME_PATTERN.encode())

#: Why a reservation's records are read, which decides what the read must provide:
#:
#: - "take" acquires a place. It needs the newest records, the server's time, and a path without another use.
#: - "renew" extends a place, or checks whether it has expired. It needs the newest records and the server's time.
#: - "give back" releases a place. It needs only the newest records.
#: - "show" displays the places. It needs no right to write, and may then use this host's clock.
type ReadPurpose = Literal["take", "renew", "give back", "show"]


class RecordsSnapshot(NamedTuple):
    """Records by path, and the server's time when they were read; 0 if that is unknown."""

    records: dict[str, StoredRecord]
    now_ms: int

    def expired(self) -> dict[str, StoredRecord]:
        """Return the records that had expired when they were read, by path."""
        return {path: record for path, record in self.records.items() if is_expired(record, self.now_ms)}


class FirstPlace(NamedTuple):
    """
    A reservation's first place, which is written in one request.

    The record's data is `head`, a new token that the server inserts, and `tail`. `version` is the record's version.
    """

    head: bytes
    tail: bytes
    version: int


def is_reservation_record(path: str) -> bool:
    """Whether a path is that of a place or a pause."""
    # Only the last segment counts. The prefixes begin with its slash.
    return path.startswith((PLACE_PREFIX, PAUSE_PREFIX), path.rfind("/"))


def queue_lock_of(record: str) -> str:
    """Return the path of the queue lock, given the path of a place or a pause."""
    return parent(record) + QUEUE_LOCK_SUFFIX


def name_lock_path(path: str, holder: str) -> str:
    """Return the path of the name lock for the name `holder`, in the reservation at `path`."""
    return f"{path}/{NAME_LOCKS_SEGMENT}/{sha256(holder.encode()).hexdigest()[:32]}"


def is_name_lock(path: str) -> bool:
    """Whether a path is that of a name lock. Listings leave these locks out."""
    return f"/{NAME_LOCKS_SEGMENT}/" in path


def has_holder_name(holder: str, data: bytes) -> bool:
    """
    Whether the data of a holder or waiter of the queue lock has the name `holder` as its label, the text for listings.

    This reads the data itself, since `Member.label` may be cut short.
    """
    # `decode` returns the data's JSON fields; none if zkcoord has not written it.
    return identity.decode(data).get("label") == holder


def expires_at_ms(record: StoredRecord) -> int | None:
    """Return when a record expires; None if it never does, or this release cannot read it."""
    match = _LIFETIME_REGEX.match(record.data)
    return record.changed_ms + int(match[1]) if match and int(match[1]) else None


def is_expired(record: StoredRecord, now_ms: int) -> bool:
    return (expires_ms := expires_at_ms(record)) is not None and expires_ms <= now_ms


def other_use_error(path: str) -> QueueConflictError:
    """Return the error for a reservation whose path is already used for something else."""
    # The empty tuple says that the error names no conflicting children.
    return QueueConflictError(path, (), "a lock, a job or another recipe, so it cannot be a reservation")

"""
`GroupReader`: lists the members of a group on Redis or SQL.

A *member* is a process that has joined the group, with an id and a text of data. It is stored as a *reader*:
a holder of the read side of the read/write lock at the group's path. The store has one list of that lock's
holders and waiters, and apart from it a *description* of each, with the fields ``owner`` and ``label``.

A reader's ``owner`` names the member, and its ``label`` is the member's data. Neither ever changes: a member with new
data adds a reader, and then removes the old one. So a poll reads the list each time, but each description only once.

Each reader gets a *token*, which is larger for later readers. A member's token is that of its first reader, and its
later readers name that token in their ``owner``. Of two members with one id, the one with the smaller token counts.
"""

import math
import uuid
from typing import NamedTuple

from zkcoord._core.conflicts import READ_WRITE, wrong_kind_error
from zkcoord._core.names import READ
from zkcoord._lock import identity
from zkcoord._lock.members import GROUP_OWNER_PATTERN
from zkcoord._lock.spec import Spec, common_spec
from zkcoord._stores.leases.participant_backend import ParticipantBackend
from zkcoord._stores.leases.server import LeaseServer
from zkcoord._stores.leases.shared.participants import Participant, Participants
from zkcoord.errors import QueueConflictError, ZkCoordError

#: The maximum number of characters in a member's data. Each renewal writes them, with up to 12 bytes for
#: each, and MySQL's column has 65,535 bytes.
MAX_DATA_LENGTH = 4_096

#: The rule that a reader follows in the lock's queue: it waits only for the writers ahead of it.
_READER_RULE = READ["curator"]


class ListedMember(NamedTuple):
    """A member. `token` is that of its first reader, and `change_token` that of its newest."""

    data: str
    token: int
    change_token: int


class GroupSnapshot(NamedTuple):
    """
    A group at one moment.

    Attributes:
        members: the members by id.
        first_unnamed_token: the smallest token of a reader that has no description yet, so that its id is
            unknown. On SQL, the description is written after the entry in the list.
        conflict: the error if the path has another use. `GroupReader.read` does not raise it, since the
            connection pool would take it for an outage.
    """

    members: dict[str, ListedMember]
    first_unnamed_token: float = math.inf
    conflict: ZkCoordError | None = None

    def checked(self) -> GroupSnapshot:
        """Return this snapshot, or raise its `conflict`."""
        if self.conflict is not None:
            raise self.conflict
        return self


def member_lock_spec(path: str, id: str, data: str, token: int) -> Spec:
    """Describe the read lock whose grant lists a member. `token` is the member's, or 0 to join."""
    # The arguments after the rule: no timeout, not reentrant, the owner, no label yet, and no limit on the hold.
    # `GROUP_OWNER_PATTERN` parses that owner. Its random end makes each reader an owner of its own, so that a member
    # can have two at once.
    spec = common_spec(path, _READER_RULE, None, False, f"{id} member-{token}-{uuid.uuid4().hex}", None, None)
    spec.label = data or None  # may be longer than a user's label
    return spec


class GroupReader:
    """
    Reads one group's members, and caches their descriptions for the next read.

    Threads, tasks and forked children may share it without a lock. Each read works on its own copy of the cache, and
    then replaces the cache as a whole. A description never changes, so an older cache only costs another read.
    """

    def __init__(self, server: LeaseServer, path: str) -> None:
        self._server = server
        self._path = path
        # The owner and label of each reader, by its id in the lock's list.
        self._cached_descriptions: dict[str, tuple[str, str]] = {}
        # Import the backend's modules now, in the caller's thread. This backend has the store's operations for
        # read/write locks.
        _ = server.current_renewer().participant_backend

    def read(self, connection: object) -> GroupSnapshot:
        """
        Return the group's members. A member that changes its data during the read is not missed.

        The list and the descriptions are read one after the other. So a listed reader can lack a description for two
        reasons, which a second read of the list tells apart:

        - It is still listed: it is new, and has not written its description yet. It is left out, and only counts for
          `first_unnamed_token`. No member that has joined earlier is lost by that, since it still has its old reader.
        - It has gone, and its member may have a new reader. The read begins again, with the new list.
        """
        backend = self._server.current_renewer().participant_backend
        descriptions = dict(self._cached_descriptions)
        try:
            readers = self._readers(backend, connection)
            while undescribed := self._read_descriptions(backend, connection, readers, descriptions):
                current_readers = self._readers(backend, connection)
                if undescribed <= current_readers.keys():
                    break
                readers = current_readers
        except QueueConflictError as conflict:
            return GroupSnapshot({}, conflict=conflict)
        descriptions = {reader_id: descriptions[reader_id] for reader_id in readers.keys() - undescribed}
        self._cached_descriptions = descriptions
        members = []
        for reader_id, (owner, label) in descriptions.items():
            # A reader with another kind of owner is no member, so the path is that of an ordinary read/write lock.
            if not (owner_match := GROUP_OWNER_PATTERN.fullmatch(owner)):
                return GroupSnapshot({}, conflict=wrong_kind_error(self._path, READ_WRITE))
            token = int(readers[reader_id].token)
            # A member's first reader has the token 0 in its owner, since its token was not known yet.
            members.append(
                (owner_match["id"], ListedMember(label, int(owner_match["token"]) or token, token))
            )
        # In the dict, the last pair with an id wins: the oldest member with that id, and its newest reader.
        members.sort(key=lambda pair: (-pair[1].token, pair[1].change_token))
        return GroupSnapshot(
            dict(members), min((int(readers[reader_id].token) for reader_id in undescribed), default=math.inf)
        )

    def _readers(self, backend: ParticipantBackend, connection: object) -> dict[str, Participant]:
        """Return the live, unbroken readers by id. Raises if another kind of lock uses the path."""
        participants = Participants(self._path, backend.read(connection, self._path))
        if error := participants.conflict_error(_READER_RULE):
            raise error
        # In the lock's list, `owner` is the reader's id, not the field of its description. A reader is broken if an
        # operator has ended its hold, and `remaining_s` is the time until it expires.
        return {
            reader.owner: reader
            for reader in participants.members
            if participants.remaining_s(reader) > 0 and not reader.is_broken
        }

    def _read_descriptions(
        self,
        backend: ParticipantBackend,
        connection: object,
        readers: dict[str, Participant],
        descriptions: dict[str, tuple[str, str]],
    ) -> set[str]:
        """Add the missing `descriptions` from the store. Return the ids of readers that have none."""
        if new_ids := [reader_id for reader_id in readers if reader_id not in descriptions]:
            for reader_id, data in backend.descriptions(connection, self._path, new_ids).items():
                if data:  # on Redis, a missing one is empty
                    fields = identity.decode(data)
                    descriptions[reader_id] = str(fields.get("owner")), str(fields.get("label") or "")
        return readers.keys() - descriptions.keys()

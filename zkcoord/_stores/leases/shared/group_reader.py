"""
`GroupReader`: the members of a group on Redis and SQL, which are the readers of the read/write lock at its path.

A reader's ``owner`` names the member, and its ``label`` is the member's data. Neither ever changes: a member with new
data adds a reader, and then removes the old one. So a poll reads only the roster, and each description once.

A member's token is that of its first reader, and later ones name it in their ``owner``. Of two members with one id,
the one with the smaller token counts.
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

#: Most characters of a member's data. Each renewal writes them, with up to 12 bytes each; MySQL's column has 65,535.
MAX_DATA_LENGTH = 4_096

_RULE = READ["curator"]


class ListedMember(NamedTuple):
    """A member. `token` is that of its first reader, and `change_token` that of its newest."""

    data: str
    token: int
    change_token: int


class GroupSnapshot(NamedTuple):
    """
    A group at one moment.

    Attributes:
        members: by id.
        unnamed_from: the smallest token of a reader that has not said yet who it is: SQL writes that afterwards.
        conflict: set if the path has another use. Not raised, since the pool would take it for an outage.
    """

    members: dict[str, ListedMember]
    first_unnamed_token: float = math.inf
    conflict: ZkCoordError | None = None

    def checked(self) -> GroupSnapshot:
        """Return this, or raise its `conflict`."""
        if self.conflict is not None:
            raise self.conflict
        return self


def member_lock_spec(path: str, id: str, data: str, token: int) -> Spec:
    """Return the lock that lists a member. `token` is 0 for one that joins."""
    spec = common_spec(path, _RULE, None, False, f"{id} member-{token}-{uuid.uuid4().hex}", None, None)
    spec.label = data or None  # may be longer than a user's label
    return spec


class GroupReader:
    """Reads one group, again and again."""

    def __init__(self, server: LeaseServer, path: str) -> None:
        self._server = server
        self._path = path
        self._known: dict[
            str, tuple[str, str]
        ] = {}  # owner and label of each reader, by its id in the roster
        _ = server.current_renewer().participant_backend  # imports them in the caller's thread

    def read(self, connection: object) -> GroupSnapshot:
        """Return the members, none of which is missed because it changes its data meanwhile."""
        rosters = self._server.current_renewer().participant_backend
        known = dict(self._known)
        try:
            readers = self._readers(rosters, connection)
            while missing := self._describe(rosters, connection, readers, known):
                later = self._readers(rosters, connection)
                # If they are still there, they are new, and so are not the only readers of earlier members.
                if missing <= later.keys():
                    break
                readers = later  # one has gone, and its member may have a new one
        except QueueConflictError as conflict:
            return GroupSnapshot({}, conflict=conflict)
        known = {name: known[name] for name in readers.keys() - missing}
        self._known = known
        found = []
        for name, (owner, label) in known.items():
            if not (named := GROUP_OWNER_PATTERN.fullmatch(owner)):
                return GroupSnapshot({}, conflict=wrong_kind_error(self._path, READ_WRITE))
            token = int(readers[name].token)
            found.append((named["id"], ListedMember(label, int(named["token"]) or token, token)))
        found.sort(key=lambda one: (-one[1].token, one[1].change_token))  # the last of each id counts
        return GroupSnapshot(
            dict(found), min((int(readers[name].token) for name in missing), default=math.inf)
        )

    def _readers(self, rosters: ParticipantBackend, connection: object) -> dict[str, Participant]:
        roster = Participants(self._path, rosters.read(connection, self._path))
        if error := roster.conflict_error(_RULE):
            raise error
        return {one.owner: one for one in roster.members if roster.remaining_s(one) > 0 and not one.is_broken}

    def _describe(
        self,
        rosters: ParticipantBackend,
        connection: object,
        readers: dict[str, Participant],
        known: dict[str, tuple[str, str]],
    ) -> set[str]:
        """Add the new readers to `known`; return those that have no description."""
        if new := [name for name in readers if name not in known]:
            for name, data in rosters.descriptions(connection, self._path, new).items():
                if data:  # on Redis, a missing one is empty
                    fields = identity.decode(data)
                    known[name] = str(fields.get("owner")), str(fields.get("label") or "")
        return readers.keys() - known.keys()

"""The events, commands and outcomes of the state machine in `contender.py`."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(unsafe_hash=True)
class Node:
    """
    A member that this acquire has created.

    Attributes:
        directory: the lock's path.
        name: its name in the directory.
        czxid: the transaction that created it, which is the fencing token. 0 until known.
        session: the session that owns it. 0 until known.
    """

    directory: str
    name: str
    czxid: int = 0
    session: int = 0

    @property
    def path(self) -> str:
        """The member's full path."""
        return f"{self.directory}/{self.name}"


# --- events -----------------------------------------------------------------------------------------------------------


@dataclass(unsafe_hash=True)
class Start:
    """Begin. `session` is None while disconnected. With `list_first`, a busy lock ends the acquire before a create."""

    session: int | None
    list_first: bool = False


@dataclass(unsafe_hash=True)
class Up:
    """Connected, or connected again. Answers to earlier requests will not come."""

    session: int


@dataclass(unsafe_hash=True)
class Created:
    """The create of `prefix` succeeded. There is one node for each place, in their order."""

    prefix: str
    nodes: tuple[Node, ...]


@dataclass(unsafe_hash=True)
class ParentMissing:
    """The create of `prefix` failed because a lock's directory does not exist."""

    prefix: str


@dataclass(unsafe_hash=True)
class ParentsMade:
    """The directories of all places have been created, or existed."""


@dataclass(unsafe_hash=True)
class Listed:
    """
    The children of a place. `children` is None if the directory does not exist.

    `limit` is a semaphore's recorded limit: None if the directory has no data, 0 if it has other data.
    """

    prefix: str
    place: int
    children: Sequence[str] | None
    limit: int | None = None


@dataclass(unsafe_hash=True)
class Found:
    """The stat of the acquire's own member. `node` is None if it does not exist."""

    place: int
    name: str
    node: Node | None


@dataclass(unsafe_hash=True)
class Watched:
    """
    The answer to Watch. If `exists` is False, the member is gone and there is no watch.

    `limit` is the semaphore's limit at that moment, as in Listed.
    """

    place: int
    name: str
    exists: bool
    limit: int | None = None


@dataclass(unsafe_hash=True)
class Fired:
    """A watch has fired. `was_held` is set if the deleted member is known to have been a holder."""

    place: int
    name: str
    is_deleted: bool
    was_held: bool = False


@dataclass(unsafe_hash=True)
class OwnGone:
    """The acquire's own member does not exist any more."""

    name: str


@dataclass(unsafe_hash=True)
class Confirmed:
    """The session's lease has enough time left for a grant."""

    prefix: str


@dataclass(unsafe_hash=True)
class Stop:
    """End without a grant. The outcome has the same `why`: one of the following classes, or an `AlreadyHeldError`."""

    why: object


@dataclass(unsafe_hash=True)
class TimedOut:
    """The timeout has passed."""


@dataclass(unsafe_hash=True)
class Cancelled:
    """The caller cancelled it ("cancelled"), or the coordinator was closed ("closed")."""

    reason: str


@dataclass(unsafe_hash=True)
class ClientEnded:
    """kazoo's connection thread has died, or the user stopped the client."""


@dataclass(unsafe_hash=True)
class HasPairedHold:
    """The owner has acquired the write lock in the meantime: acquire the read lock again, paired with that."""


@dataclass(unsafe_hash=True)
class Refused:
    """The server refused a request."""

    path: str
    error: Exception


Event = (
    Start
    | Up
    | Created
    | ParentMissing
    | ParentsMade
    | Listed
    | Found
    | Watched
    | Fired
    | OwnGone
    | Confirmed
    | Stop
)

# --- commands ---------------------------------------------------------------------------------------------------------


@dataclass(unsafe_hash=True)
class Create:
    """
    Create a member in each place, all at once. Report Created or ParentMissing.

    A member's name is `prefix` and a number from the server. If `number` is given, it is used instead. `others` are the
    prefixes in the other places.
    """

    prefix: str
    number: str = ""
    others: tuple[str, ...] = ()


@dataclass(unsafe_hash=True)
class MakeParents:
    """Create the missing directories. Report ParentsMade."""


@dataclass(unsafe_hash=True)
class CatchUp:
    """Have the next read show everything that is committed by now. Nothing to report."""


@dataclass(unsafe_hash=True)
class List:
    """Read the children of a place. Report Listed."""

    prefix: str
    place: int


@dataclass(unsafe_hash=True)
class Find:
    """Read the stat of the acquire's own member. Report Found."""

    place: int
    name: str


@dataclass(unsafe_hash=True)
class Watch:
    """
    Read a member's data and set a watch. Report Watched, and Fired when it fires.

    An empty name stands for the directory, whose data hold a semaphore's limit.
    """

    place: int
    name: str


@dataclass(unsafe_hash=True)
class Unwatch:
    """Remove a watch that has not fired."""

    place: int
    name: str


@dataclass(unsafe_hash=True)
class RecordLimit:
    """Record a semaphore's limit in its directory, unless it has one; then list again. Report Listed."""

    prefix: str
    place: int
    limit: int


@dataclass(unsafe_hash=True)
class Confirm:
    """Wait until the session's lease has enough time left for a grant. Report Confirmed."""

    prefix: str


@dataclass(unsafe_hash=True)
class Abandon:
    """Delete `node`. If it is None, the create's outcome is unknown: delete any member that begins with `prefix`."""

    place: int
    prefix: str
    node: Node | None


@dataclass(unsafe_hash=True)
class Finish:
    """The acquire has ended. This is the last command."""

    outcome: "Outcome"


Command = (
    Create | MakeParents | CatchUp | List | Find | Watch | Unwatch | RecordLimit | Confirm | Abandon | Finish
)

# --- outcomes ---------------------------------------------------------------------------------------------------------


@dataclass(unsafe_hash=True)
class Won:
    """Granted. `nodes` are in the order of the places; `first_position` is how many were ahead at first."""

    nodes: tuple[Node, ...]
    first_position: int
    token: int | None = None


@dataclass(unsafe_hash=True)
class Busy:
    """A try found other members ahead."""


@dataclass(unsafe_hash=True)
class Conflicted:
    """The directory has members of another library, or of another kind of lock."""

    directory: str
    children: tuple[str, ...]


@dataclass(unsafe_hash=True)
class Exhausted:
    """The directory's sequence numbers are nearly used up."""

    directory: str
    sequence: int


@dataclass(unsafe_hash=True)
class Stopped:
    """Ended by Stop. `position` is how many members were ahead at the last list; None if there was none."""

    why: object
    position: int | None


@dataclass(unsafe_hash=True)
class BadLimit:
    """
    A semaphore's recorded limit differs from the caller's, or is too small for the permits it wants.

    `recorded` is None if there is no limit and the caller gave none, 0 if the directory has other data.
    """

    directory: str
    recorded: int | None


@dataclass(unsafe_hash=True)
class PairedNodeGone:
    """The paired node was deleted, or its session has ended; see `contender.py`."""


Failure = Busy | Conflicted | Exhausted | Stopped | BadLimit | PairedNodeGone
Outcome = Won | Failure

"""The events, commands and outcomes of the state machine in `zookeeper.rules.contender`."""

from collections.abc import Sequence
from dataclasses import dataclass


class Message:
    """Compares and prints by fields. `dataclass` would compile these methods for each class, at each start."""

    def __eq__(self, other: object) -> bool:
        return type(self) is type(other) and vars(self) == vars(other)

    def __hash__(self) -> int:
        return hash((type(self), *vars(self).values()))

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in vars(self).items())
        return f"{type(self).__name__}({fields})"


@dataclass(eq=False, repr=False)
class MemberNode(Message):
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


@dataclass(eq=False, repr=False)
class Start(Message):
    """Begin. `session` is None while disconnected. With `list_first`, a busy lock ends the acquire before a create."""

    session: int | None
    list_first: bool = False


@dataclass(eq=False, repr=False)
class Connected(Message):
    """Connected, or connected again. Answers to earlier requests will not come."""

    session: int


@dataclass(eq=False, repr=False)
class Created(Message):
    """The create of `prefix` succeeded. There is one node for each place, in their order."""

    prefix: str
    nodes: tuple[MemberNode, ...]


@dataclass(eq=False, repr=False)
class ParentMissing(Message):
    """The create of `prefix` failed because a lock's directory does not exist."""

    prefix: str


class ParentsMade(Message):
    """The directories of all places have been created, or existed."""


@dataclass(eq=False, repr=False)
class ChildrenListed(Message):
    """
    The children of a place. `children` is None if the directory does not exist.

    `limit` is a semaphore's recorded limit: None if the directory has no data, 0 if it has other data.
    `is_watched` is set if this very read has set a watch on the children.
    `count` is the number of all children, if those behind the acquire's member are left out.
    """

    prefix: str
    queue_index: int
    children: Sequence[str] | None
    limit: int | None = None
    is_watched: bool = False
    count: int = 0


@dataclass(eq=False, repr=False)
class OwnStatRead(Message):
    """The stat of the acquire's own member. `node` is None if it does not exist."""

    queue_index: int
    name: str
    node: MemberNode | None


@dataclass(eq=False, repr=False)
class WatchReply(Message):
    """
    The answer to Watch. If `exists` is False, the member is gone and there is no watch.

    `limit` is the semaphore's limit at that moment, as in Listed. For `will_not_notify`, see `semaphore_watches.py`.
    """

    queue_index: int
    name: str
    exists: bool
    limit: int | None = None
    will_not_notify: bool = False


@dataclass(eq=False, repr=False)
class WatchFired(Message):
    """A watch has fired. `was_held` is set if the deleted member is known to have been a holder."""

    queue_index: int
    name: str
    is_deleted: bool
    was_held: bool = False


class ChildrenChanged(Message):
    """The watch on a semaphore's children has fired."""


class PermitsAvailable(Message):
    """The member of the last Remind seems to have its permits."""


@dataclass(eq=False, repr=False)
class OwnMemberGone(Message):
    """The acquire's own member does not exist any more."""

    name: str


@dataclass(eq=False, repr=False)
class DeadlineConfirmed(Message):
    """The session's lease has enough time left for a grant."""

    prefix: str


@dataclass(eq=False, repr=False)
class Withdrawn(Message):
    """The answer to Withdraw. If it is not `is_done`, one of the members was gone, and nothing was deleted."""

    prefix: str
    is_done: bool


@dataclass(eq=False, repr=False)
class Stop(Message):
    """End without a grant. The outcome has the same `cause`: one of the following classes, or an `AlreadyHeldError`."""

    cause: object


class TimedOut(Message):
    """The timeout has passed."""


@dataclass(eq=False, repr=False)
class Cancelled(Message):
    """The caller cancelled it ("cancelled"), or the coordinator was closed ("closed")."""

    reason: str


class ClientEnded(Message):
    """kazoo's connection thread has died, or the user stopped the client."""


class HasPairedHold(Message):
    """The owner has acquired the write lock in the meantime: acquire the read lock again, paired with that."""


@dataclass(eq=False, repr=False)
class Refused(Message):
    """The server refused a request."""

    path: str
    error: Exception


Event = (
    Start
    | Connected
    | Created
    | ParentMissing
    | ParentsMade
    | ChildrenListed
    | OwnStatRead
    | WatchReply
    | WatchFired
    | ChildrenChanged
    | PermitsAvailable
    | OwnMemberGone
    | DeadlineConfirmed
    | Withdrawn
    | Stop
)

# --- commands ---------------------------------------------------------------------------------------------------------


@dataclass(eq=False, repr=False)
class Create(Message):
    """
    Create a member in each place, all at once. Report Created or ParentMissing.

    A member's name is `prefix` and a number from the server. If `number` is given, it is used instead. `other_prefixes`
    are the prefixes in the other places.
    """

    prefix: str
    number: str = ""
    other_prefixes: tuple[str, ...] = ()


class MakeParents(Message):
    """Create the missing directories. Report ParentsMade."""


class SyncWithLeader(Message):
    """Have the next read show everything that is committed by now. Nothing to report."""


@dataclass(eq=False, repr=False)
class ListChildren(Message):
    """Read the children of a place. Report Listed."""

    prefix: str
    queue_index: int


@dataclass(eq=False, repr=False)
class ListAgain(Message):
    """
    Read a semaphore's children again. Report Listed and, with `is_watched`, Changed at their next change.

    That watch is never removed: it fires when the own member goes.
    """

    prefix: str
    is_watched: bool


@dataclass(eq=False, repr=False)
class TrackStalledWaiter(Message):
    """Report Reminded soon after this member of a semaphore fits into the limit. Replaces an earlier Remind."""

    name: str
    limit: int


@dataclass(eq=False, repr=False)
class NotifySuccessor(Message):
    """Write the own member of a semaphore, to wake those who watch it. Nothing to report."""

    name: str


@dataclass(eq=False, repr=False)
class TriggerWatches(Message):
    """Fire the watches on a place's children, and leave the children as they are. Nothing to report."""

    queue_index: int


@dataclass(eq=False, repr=False)
class ReadOwnStat(Message):
    """Read the stat of the acquire's own member. Report Found."""

    queue_index: int
    name: str


@dataclass(eq=False, repr=False)
class Watch(Message):
    """
    Read a member's data and set a watch. Report Watched, and Fired when it fires.

    An empty name stands for the directory, whose data hold a semaphore's limit.
    """

    queue_index: int
    name: str


@dataclass(eq=False, repr=False)
class Unwatch(Message):
    """Remove a watch that has not fired."""

    queue_index: int
    name: str


@dataclass(eq=False, repr=False)
class RecordLimit(Message):
    """Record a semaphore's limit in its directory, unless it has one; then list again. Report Listed."""

    prefix: str
    queue_index: int
    limit: int


@dataclass(eq=False, repr=False)
class ConfirmDeadline(Message):
    """Wait until the session's lease has enough time left for a grant. Report Confirmed."""

    prefix: str


@dataclass(eq=False, repr=False)
class Abandon(Message):
    """Delete `node`. If it is None, the create's outcome is unknown: delete any member that begins with `prefix`."""

    queue_index: int
    prefix: str
    node: MemberNode | None


@dataclass(eq=False, repr=False)
class Withdraw(Message):
    """Delete the own members, but only if all the `blockers` in a place still exist; atomically. Report Withdrawn."""

    prefix: str
    nodes: tuple[MemberNode, ...]
    queue_index: int
    blockers: tuple[str, ...]


@dataclass(eq=False, repr=False)
class Finish(Message):
    """The acquire has ended. This is the last command."""

    outcome: "Outcome"


type Command = (
    Create
    | MakeParents
    | SyncWithLeader
    | ListChildren
    | ListAgain
    | TrackStalledWaiter
    | NotifySuccessor
    | TriggerWatches
    | ReadOwnStat
    | Watch
    | Unwatch
    | RecordLimit
    | ConfirmDeadline
    | Abandon
    | Withdraw
    | Finish
)

# --- outcomes ---------------------------------------------------------------------------------------------------------


@dataclass(eq=False, repr=False)
class Acquired(Message):
    """Granted. `nodes` are in the order of the places; `first_position` is how many were ahead at first."""

    nodes: tuple[MemberNode, ...]
    first_position: int
    token: int | None = None


class Busy(Message):
    """A try found other members ahead."""


@dataclass(eq=False, repr=False)
class Conflicted(Message):
    """The directory has members of another library, or of another kind of lock."""

    directory: str
    children: tuple[str, ...]


@dataclass(eq=False, repr=False)
class SequenceExhausted(Message):
    """The directory's sequence numbers are nearly used up."""

    directory: str
    sequence: int


@dataclass(eq=False, repr=False)
class Stopped(Message):
    """Ended by Stop. `position` is how many members were ahead at the last list; None if there was none."""

    cause: object
    position: int | None


@dataclass(eq=False, repr=False)
class BadLimit(Message):
    """
    A semaphore's recorded limit differs from the caller's, or is too small for the permits it wants.

    `recorded` is None if there is no limit and the caller gave none, 0 if the directory has other data.
    """

    directory: str
    recorded: int | None


class PairedNodeGone(Message):
    """The paired node was deleted, or its session has ended; see `zookeeper.rules.contender`."""


type Failure = Busy | Conflicted | SequenceExhausted | Stopped | BadLimit | PairedNodeGone
type Outcome = Acquired | Failure

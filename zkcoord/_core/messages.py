"""
The messages of the state machine that acquires a lock on ZooKeeper (`zookeeper.rules.contender`).

The machine does no I/O. It gets *events*, and returns *commands*. Its caller carries these out, and *reports*
their results as new events. The last command has the *outcome*.

A lock's *directory* is the znode at its path. Each holder or waiter creates a *member*: a child of the directory, whose
name ends in a sequence number. The members form the lock's *queue*, and the lock is *granted* to a member that has no
conflicting member ahead of it. A semaphore's *limit* is its number of permits, and is recorded in its directory. A
member of a semaphore is granted once its permits and those of the members ahead fit into the limit.

An *owner* is the thread, task or name for which a lock is acquired. An acquire begins a new *attempt*, with new
members, if it has to start over, as after the end of its session.

These fields mean the same in all messages:

- `queue_index`: which of the acquire's queues is meant. A multi-lock joins several, and any other lock one.
- `prefix`: the name of the acquire's member without its sequence number. Each attempt has a new prefix, so
  late replies to an earlier attempt can be recognized.
- `name`: a member's name in its directory.
"""

from collections.abc import Sequence
from dataclasses import dataclass


class Message:
    """
    The base class of all messages. It compares and prints them by their fields.

    `dataclass` would compile these methods for each class, at each start of a program.
    """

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
    """
    Begin the acquire.

    `session` is the session's id; None while disconnected. With `list_first`, the children are listed first,
    and a busy lock ends the acquire before it creates a member.
    """

    session: int | None
    list_first: bool = False


@dataclass(eq=False, repr=False)
class Connected(Message):
    """The client has connected, or connected again. Replies to earlier requests will not come."""

    session: int


@dataclass(eq=False, repr=False)
class Created(Message):
    """The create of `prefix` succeeded. `nodes` has one member for each queue, in the order of the queues."""

    prefix: str
    nodes: tuple[MemberNode, ...]


@dataclass(eq=False, repr=False)
class ParentMissing(Message):
    """The create of `prefix` failed because a lock's directory does not exist."""

    prefix: str


class ParentsMade(Message):
    """The directories of all queues have been created, or existed."""


@dataclass(eq=False, repr=False)
class ChildrenListed(Message):
    """
    The names of the members in a queue.

    Attributes:
        children: the names; None if the directory does not exist.
        limit: a semaphore's recorded limit; None if the directory has no data, 0 if it has other data.
        is_watched: whether this very read has set a watch on the children.
        count: the number of all children, if `children` leaves out those behind the acquire's member; otherwise 0.
    """

    prefix: str
    queue_index: int
    children: Sequence[str] | None
    limit: int | None = None
    is_watched: bool = False
    count: int = 0


@dataclass(eq=False, repr=False)
class OwnStatRead(Message):
    """The reply to `ReadOwnStat`. `node` is the acquire's own member; None if that does not exist."""

    queue_index: int
    name: str
    node: MemberNode | None


@dataclass(eq=False, repr=False)
class WatchReply(Message):
    """
    The reply to `Watch`.

    Attributes:
        exists: if False, the member is gone, and no watch was set.
        limit: the semaphore's recorded limit at that moment; None if the directory has no data, 0 if it has other data.
        will_not_notify: whether the watched member of a semaphore cannot be relied on to write its znode when
            it is granted. That write would wake the waiter behind it.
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
    """The member of the last `TrackStalledWaiter` seems to fit into the semaphore's limit now."""


@dataclass(eq=False, repr=False)
class OwnMemberGone(Message):
    """The acquire's own member does not exist any more."""

    name: str


@dataclass(eq=False, repr=False)
class DeadlineConfirmed(Message):
    """The reply to `ConfirmDeadline`: the session cannot expire too soon for the lock to be granted."""

    prefix: str


@dataclass(eq=False, repr=False)
class Withdrawn(Message):
    """The reply to `Withdraw`. If `is_done` is False, one of the members was gone, and nothing was deleted."""

    prefix: str
    is_done: bool


@dataclass(eq=False, repr=False)
class Stop(Message):
    """
    End the acquire without the lock.

    `cause` is an object of one of the next five classes, or an `AlreadyHeldError`. The outcome has the same `cause`.
    """

    cause: object


class TimedOut(Message):
    """The timeout has passed."""


@dataclass(eq=False, repr=False)
class Cancelled(Message):
    """The caller cancelled the acquire (`reason` is "cancelled"), or the client was closed ("closed")."""

    reason: str


class ClientEnded(Message):
    """kazoo's connection thread has died, or the user stopped the client."""


class HasPairedHold(Message):
    """
    The same owner has acquired the write lock in the meantime: acquire the read lock again, paired with that lock.
    """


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
    Create a member in each queue, all at once. Report `Created` or `ParentMissing`.

    A member's name is `prefix` and a number from the server. If `number` is given, it is used instead: a read
    lock that is acquired under the same owner's write lock takes the number of the write lock's member.
    `other_prefixes` are the prefixes for the queues after the first.
    """

    prefix: str
    number: str = ""
    other_prefixes: tuple[str, ...] = ()


class MakeParents(Message):
    """Create the missing directories. Report `ParentsMade`."""


class SyncWithLeader(Message):
    """Have the next read show everything that is committed by now. Nothing to report."""


@dataclass(eq=False, repr=False)
class ListChildren(Message):
    """Read the children of a queue's directory. Report `ChildrenListed`."""

    prefix: str
    queue_index: int


@dataclass(eq=False, repr=False)
class ListAgain(Message):
    """
    Read a semaphore's children again. Report `ChildrenListed`.

    With `is_watched`, also report `ChildrenChanged` at their next change. That watch is never removed: it
    fires at the latest when the acquire's own member is deleted.
    """

    prefix: str
    is_watched: bool


@dataclass(eq=False, repr=False)
class TrackStalledWaiter(Message):
    """
    Report `PermitsAvailable` soon after this member of a semaphore fits into the limit.

    The waiter ahead normally wakes this member, but cannot while its process is paused. This command replaces an
    earlier one of its kind.
    """

    name: str
    limit: int


@dataclass(eq=False, repr=False)
class NotifySuccessor(Message):
    """Write the acquire's own member of a semaphore, to wake the waiters that watch it. Nothing to report."""

    name: str


@dataclass(eq=False, repr=False)
class TriggerWatches(Message):
    """
    Fire the watches on a directory's children, and leave the children as they are. Nothing to report.

    This tells a holder that only keeps its lock for reuse (``linger=``) that another client wants the lock.
    """

    queue_index: int


@dataclass(eq=False, repr=False)
class ReadOwnStat(Message):
    """Read the stat, which is a znode's metadata, of the acquire's own member. Report `OwnStatRead`."""

    queue_index: int
    name: str


@dataclass(eq=False, repr=False)
class Watch(Message):
    """
    Read a member's data and set a watch. Report `WatchReply`, and `WatchFired` when the watch fires.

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
    """Record a semaphore's limit in its directory, unless it has one; then list again. Report `ChildrenListed`."""

    prefix: str
    queue_index: int
    limit: int


@dataclass(eq=False, repr=False)
class ConfirmDeadline(Message):
    """Wait until the session is proven to last long enough for the lock to be granted. Report `DeadlineConfirmed`."""

    prefix: str


@dataclass(eq=False, repr=False)
class Abandon(Message):
    """Delete `node`. If it is None, the create's outcome is unknown: delete any member that begins with `prefix`."""

    queue_index: int
    prefix: str
    node: MemberNode | None


@dataclass(eq=False, repr=False)
class Withdraw(Message):
    """
    Delete the acquire's own members, `nodes`, but only if all `blockers` still exist; atomically. Report `Withdrawn`.

    `blockers` are the names of members ahead in the queue `queue_index`. If one is gone, the acquire may yet succeed.
    """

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
    """
    The lock is granted.

    Attributes:
        nodes: the acquire's members, in the order of the queues.
        first_position: how many blocking members were ahead at first.
        token: the fencing token, if it is not that of the new member: a read lock that is acquired under the
            same owner's write lock has the write lock's token.
    """

    nodes: tuple[MemberNode, ...]
    first_position: int
    token: int | None = None


class Busy(Message):
    """A non-blocking acquire found other members ahead."""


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
    """
    A `Stop` has ended the acquire. `position` is how many members were ahead in the last listing; None without one.
    """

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
    """
    The paired node was deleted, or its session has ended.

    That is the member by which the same owner holds the other side of a read/write lock, and on which this
    acquire depends.
    """


type Failure = Busy | Conflicted | SequenceExhausted | Stopped | BadLimit | PairedNodeGone
type Outcome = Acquired | Failure

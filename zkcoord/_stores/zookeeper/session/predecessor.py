"""
Watches the members ahead of a waiting acquire, and detects waits that would never end.

A *member* is the znode of one holder or waiter in a lock's queue, and the *predecessor* is the member ahead
that the acquire watches. An *owner* is the thread, task or name for which a lock is acquired, and a *hold* is a lock
that an owner has acquired. The acquire's own members are watched too, in case another client deletes them.

A wait would never end behind a task whose event loop the waiting thread blocks, behind the same owner's hold
through another client, behind a lost hold whose code waits for this acquire, or behind an *orphan*: a member
of this process that no acquire or hold knows.

The callback for a reply gets the error code, the received bytes, and the offset of the body in them. It returns an
event for the acquire's state machine, the `Contender`, or None. `queue_index` selects one of a multi-lock's queues.
"""

from functools import partial
from queue import SimpleQueue
from weakref import WeakSet

from kazoo.exceptions import EXCEPTIONS

from zkcoord._core import messages as m
from zkcoord._core.limits import decode_limit
from zkcoord._core.names import SEQUENCE_DIGITS
from zkcoord._lock import identity
from zkcoord._lock.acquire import HELD_BY_TASK, HELD_THROUGH_OTHER_CLIENT, BaseAcquire
from zkcoord._lock.hold import Hold
from zkcoord._lock.timeout_messages import describe_process
from zkcoord._runtime.clock import now
from zkcoord._runtime.log import get_logger
from zkcoord._runtime.process import on_fork_in_child
from zkcoord._stores.zookeeper.rules.contender import Contender
from zkcoord._stores.zookeeper.rules.queue import free_permits
from zkcoord._stores.zookeeper.session import protocol
from zkcoord._stores.zookeeper.session.connection import Request
from zkcoord._stores.zookeeper.session.lost_holds import stop_retaining_for_wait
from zkcoord._stores.zookeeper.session.queue_requests import WILL_NOTIFY_SUFFIX, QueueRequests
from zkcoord._stores.zookeeper.session.session import ZkSession, all_sessions
from zkcoord.errors import AlreadyHeldError

log = get_logger("acquire")

#: The sessions that a forked child may have inherited. A named owner would mistake their holds for its own.
_inherited_sessions: WeakSet[ZkSession] = WeakSet()
on_fork_in_child(lambda: _inherited_sessions.update(all_sessions()))


class PredecessorWatcher:
    """
    Watches the members ahead of one acquire. Only the thread or task of that acquire may use it.

    Attributes:
        since: the time at which the wait began.
        suspected_orphan: the path of a member that seemed to be an orphan at its first read; empty if there is none.
    """

    def __init__(self, queue_requests: QueueRequests, contender: Contender) -> None:
        self.since = now()
        self.suspected_orphan = ""
        self._queue_requests = queue_requests
        self._contender = contender
        self._nearest: tuple[str, bytes] | None = None  # name and data of the member that was read last
        self._nearest_queue_index = 0  # the index of its queue
        # The acquire or hold that owns the predecessor, if that belongs to the same session.
        self._local_predecessor: BaseAcquire | Hold | None = None
        self._connection_count = 0  # the number of the connection on which the watches were set

    @property
    def blocker(self) -> str | None:
        """A description of the member that the acquire waits for, for messages."""
        # `head` is the name of the oldest blocking member. A description begins with the member's name.
        head = self._contender.head
        nearest = None if self._nearest is None else identity.describe(*self._nearest)
        if nearest is None or head is None or nearest.startswith(head):
            return nearest or head
        return f"{head} (nearest waiter ahead: {nearest})"

    @property
    def cause(self) -> str:
        """
        A sentence that names the process of the oldest blocking member; empty unless that member was the last one read.
        """
        name, data = self._nearest or ("", b"")
        if name != self._contender.head or not (process := describe_process(data)):
            return ""
        path, rule = self._queue_requests.spec.queues[self._nearest_queue_index]
        # A rule's `marker` is the part of a member's name that shows its kind, and `blockers` are the kinds that it
        # waits for. A member that waits for its own kind is no reader, so the oldest member that blocks it is a holder.
        if rule.marker in rule.blockers:
            return f"{path} is held by {process}"
        return f"{path} is held or awaited by a writer: {process}"  # it may wait for other readers

    def watch(self, queue_index: int, name: str) -> list[Request]:
        """
        Return the requests that read and watch a member, or with an empty name the directory.

        The acquire calls this for each `Watch` command of its `Contender`, and sends the requests. The reply goes to
        `_on_watch_reply`, and a later change of the znode becomes a `WatchFired`.
        """
        path = self._queue_requests.path_of(queue_index, name)
        callbacks = self._queue_requests.watch_callbacks

        def on_event(kind: int, _: object, __: object) -> m.Event:
            predecessor = self._local_predecessor
            # The last field says that the member is known to have been a holder, since `members` has only granted
            # members. When a holder goes, the `Contender` may grant the lock without another list.
            return m.WatchFired(
                queue_index,
                name,
                kind == protocol.DELETED,
                predecessor is not None and path in predecessor.members,
            )

        body = protocol.pack_read(path, is_watched=True)
        on_reply = partial(self._on_watch_reply, queue_index, name)
        # The own members come first: if the predecessor is gone already, the reply about it may give this acquire the
        # lock. A request is an operation, its body, the reply's callback, and a watch as (path, callback) or None.
        return [
            *self.watch_own_members(),
            (protocol.GET_DATA, body, on_reply, (path, callbacks.setdefault(path, on_event))),
        ]

    def watch_own_members(self) -> list[Request]:
        """Return the requests that watch the acquire's own members, unless this connection already has the watches."""
        callbacks = self._queue_requests.watch_callbacks
        session = self._queue_requests.session
        if session.connection_count != self._connection_count:  # watches end with their connection
            callbacks.clear()
            self._connection_count = session.connection_count
        unwatched = [node for node in self._contender.nodes if session.chroot + node.path not in callbacks]
        return [self._watch_own(node) for node in unwatched]

    def _watch_own(self, node: m.MemberNode) -> Request:
        """Return the request that watches an own member, and leads to `OwnMemberGone` if that is deleted."""
        path = self._queue_requests.session.chroot + node.path

        def on_reply(code: int, data: bytes, offset: int) -> m.Event | None:
            return m.OwnMemberGone(node.name) if code == protocol.NO_NODE else None

        def on_event(kind: int, _: object, __: object) -> m.Event | None:
            if kind == protocol.DELETED:
                return m.OwnMemberGone(node.name)
            # Only its data have changed.
            self._queue_requests.session.send_requests(self._queue_requests.mailbox, [self._watch_own(node)])
            return None

        watch = path, self._queue_requests.watch_callbacks.setdefault(path, on_event)
        return protocol.GET_DATA, protocol.pack_read(path, is_watched=True), on_reply, watch

    def _on_watch_reply(
        self, queue_index: int, name: str, code: int, data: bytes, offset: int
    ) -> m.Event | None:
        """
        Return the event for the reply to a read of the predecessor, or of the directory if `name` is empty.

        That is usually `WatchReply`, and the wait goes on. But if the predecessor exists, check for the four waits that
        would never end:

        1. It belongs to a task whose event loop this thread blocks: stop the acquire.
        2. The owner holds this path through another client. That client may use other servers, so look for the hold's
           member on ours; `_on_own_hold_read` stops the acquire if it is there.
        3. A lost hold keeps its member until its code ends, and that code may be waiting for this acquire.
           `stop_retaining_for_wait` has such a member deleted, at once or after a grace period.
        4. It belongs to this session, but no acquire or hold knows it. It may have been released just now, so return
           None and read it a second time. If it is still there, it is an orphan, which nobody would release. Have it
           deleted if its data show that this process has created it; the watch then wakes the acquire.
        """
        queue_requests = self._queue_requests
        session = self._queue_requests.session
        path = queue_requests.path_of(queue_index, name)
        if code:
            is_gone = code == protocol.NO_NODE
            # The third field of `WatchReply` says whether the znode exists. `on_refused` returns `Stop`, or None if the
            # acquire recovers later, as after a lost connection.
            return (
                m.WatchReply(queue_index, name, False)
                if is_gone
                else queue_requests.on_refused(path, EXCEPTIONS[code]())
            )
        node_data, owner_session = protocol.unpack_node(data, offset)
        if not name:
            # A semaphore's directory has the limit, which is the number of permits, in its data.
            return m.WatchReply(queue_index, name, True, decode_limit(node_data))
        self._nearest = (name, node_data)
        self._nearest_queue_index = queue_index
        # `pending_creates` has the session's acquires, by the paths of their members without the sequence number.
        self._local_predecessor = session.state.pending_creates.get(
            path[:-SEQUENCE_DIGITS]
        ) or session.state.holds.get(path)
        if self._blocks_tasks():
            return self._stop_as_already_held(HELD_BY_TASK, name, node_data)
        hold = _hold_through_other_client(queue_requests, queue_index)
        if hold is not None:
            on_own_hold_read = partial(self._on_own_hold_read, queue_index, hold)
            session.send_requests(
                queue_requests.mailbox,
                [(protocol.GET_DATA, protocol.pack_read(hold.members[0]), on_own_hold_read, None)],
            )
        stop_retaining_for_wait(queue_requests, queue_index, self.since)
        watch_reply = m.WatchReply(
            queue_index, name, True, will_not_notify=self._will_not_notify(node_data, data, offset)
        )
        if owner_session != session.id or is_known_here(session, path):
            return watch_reply
        if self.suspected_orphan != path:
            self.suspected_orphan = path
            session.send_requests(queue_requests.mailbox, self.watch(queue_index, name))
            return None
        if identity.is_from_this_process(node_data):
            log.warning("acquire.orphan_ahead", path=path, member=identity.describe(name, node_data))
            # The session's background thread deletes the member. True says that the path is whole, not a prefix.
            session.inbox.put((session.clean_up.discard, path, True))
        return watch_reply

    def _will_not_notify(self, node_data: bytes, data: bytes, offset: int) -> bool:
        """
        Return whether a semaphore's member will not wake the waiter behind it when it gets its permits.

        A member does that by writing its own data, which fires that waiter's watch, and promises it by a suffix of its
        data. The waiter cannot rely on it if the promise is missing, if the member has been written before, or if it is
        older than the current limit: it may then hold its permits already, by an earlier limit.
        """
        # Only a semaphore's rule has a weight: the number of permits to take.
        if not self._queue_requests.spec.rule.weight:
            return False
        # Compare the zxid of the member's create with that of the write that has stored the limit.
        is_older = protocol.unpack_zxids(data, offset)[0] < self._queue_requests.limit[1]
        return (
            is_older
            or protocol.unpack_version(data, offset) != 0
            or not node_data.endswith(WILL_NOTIFY_SUFFIX)
        )

    def _on_own_hold_read(
        self, queue_index: int, hold: Hold, code: int, data: bytes, offset: int
    ) -> m.Event | None:
        """Stop the acquire if the owner's hold through another client has turned out to be on the same servers."""
        # The hold may have been released just now.
        if code or _hold_through_other_client(self._queue_requests, queue_index) is not hold:
            return None
        return self._stop_as_already_held(
            HELD_THROUGH_OTHER_CLIENT, hold.nodes[0].name, protocol.unpack_node(data, offset)[0]
        )

    def _stop_as_already_held(self, reason: str, name: str, node_data: bytes) -> m.Event:
        """Return a `Stop` with `AlreadyHeldError`. The member that would block forever has this name and data."""
        held = f"in the queue as {identity.describe(name, node_data)}"
        return m.Stop(AlreadyHeldError(self._queue_requests.spec.display_path, reason, held))

    def _blocks_tasks(self) -> bool:
        """Whether this thread waits for tasks on its own event loop, which is a deadlock."""
        spec = self._queue_requests.spec
        holds = self._queue_requests.session.state.holds
        # Only an acquire that blocks a thread receives its replies in a plain `SimpleQueue`.
        if self._queue_requests.mailbox.__class__ is not SimpleQueue:
            return False
        if not spec.rule.weight:
            return self._local_predecessor is not None and _is_blocked(self._local_predecessor)
        # A semaphore is blocked for good if the holds of the blocked tasks alone leave too few permits.
        holds_of_lock = [hold for hold in list(holds.values()) if hold.path == spec.path]
        names = [hold.nodes[0].name for hold in holds_of_lock if _is_blocked(hold)]
        return spec.rule.limit is not None and free_permits(names, spec.rule.limit) < spec.rule.weight


def _is_blocked(acquire_or_hold: BaseAcquire | Hold) -> bool:
    """Return whether an acquire, or a hold in use, belongs to a task whose event loop the calling thread blocks."""
    # An idle hold was released by the program, and only lingers for its owner's next acquire.
    is_used = not isinstance(acquire_or_hold, Hold) or not (
        acquire_or_hold.is_released_or_lost or acquire_or_hold.is_idle
    )
    return is_used and identity.is_blocked_by_this_thread(acquire_or_hold.task)


def _hold_through_other_client(queue_requests: QueueRequests, queue_index: int) -> Hold | None:
    """
    Return the hold that the acquire's owner has on the same path through another client; None if there is none.

    If both clients use the same servers, an acquire with members ahead may be waiting for its own owner.
    """
    directory = queue_requests.directories[queue_index]
    (_, rule) = queue_requests.spec.queues[queue_index]
    for session in all_sessions():
        if (
            session is not queue_requests.session
            and session not in _inherited_sessions
            and directory.startswith(session.chroot)
        ):
            # A session finds a hold by path, marker and owner. A *marker* is the part of a member's name that shows its
            # kind, such as reader or writer, and `peers` are the markers that can share this queue. An idle hold was
            # released by the program, and only lingers for its owner's next acquire.
            for marker in rule.peers:
                hold = session.find(
                    (directory[len(session.chroot) :], marker, queue_requests.acquire.owner.key)
                )
                if hold is not None and not hold.is_idle:
                    return hold
    return None


def is_known_here(session: ZkSession, path: str) -> bool:
    """
    Whether an acquire or hold of this process may own this member of a session. `path` includes the chroot.

    Call this only with a member that a reply has shown. The reply to its create has arrived before that, or
    the connection was lost and its acquire still searches for it by name.
    """
    prefix = path[:-SEQUENCE_DIGITS]
    # A member's life goes through these tables: running acquires, holds, pending deletes. Check them in this order,
    # since another thread adds the member to the next table before it removes it from the one before.
    return any(
        prefix in other.state.pending_creates
        or path in other.state.holds
        or path in other.clean_up.pending_deletes
        or prefix in other.clean_up.pending_deletes
        for other in session.sessions_on_same_client()
    )

"""
Watches the members ahead of a waiting acquire, and detects waits that would never end.

It also watches the acquire's own members, in case another client deletes them.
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

#: The sessions that may be a parent's. A named owner would take their holds for its own.
_inherited: WeakSet[ZkSession] = WeakSet()
on_fork_in_child(lambda: _inherited.update(all_sessions()))


class PredecessorWatcher:
    """
    The members ahead of one acquire. Only the thread or task of that acquire may use it.

    Attributes:
        since: when the wait began.
        suspect: a member that seems to be orphaned.
    """

    def __init__(self, places: QueueRequests, contender: Contender) -> None:
        self.since = now()
        self.suspect = ""
        self._places = places
        self._contender = contender
        self._nearest: tuple[str, bytes] | None = None
        self._nearest_place = 0
        self._before: BaseAcquire | Hold | None = None  # the predecessor, if it belongs to the same session
        self._connections = 0

    @property
    def blocker(self) -> str | None:
        """A description of the member that the acquire waits for, for messages."""
        head = self._contender.head
        nearest = None if self._nearest is None else identity.describe(*self._nearest)
        if nearest is None or head is None or nearest.startswith(head):
            return nearest or head
        return f"{head} (nearest waiter ahead: {nearest})"

    @property
    def cause(self) -> str:
        """A sentence that names the first blocker's process; empty unless that is the member which was read."""
        name, data = self._nearest or ("", b"")
        if name != self._contender.head or not (process := describe_process(data)):
            return ""
        path, rule = self._places.spec.queues[self._nearest_place]
        if rule.marker in rule.blockers:
            return f"{path} is held by {process}"
        return f"{path} is held or awaited by a writer: {process}"  # it may wait for other readers

    def watch(self, place: int, name: str) -> list[Request]:
        """Return the requests that read and watch a member, or with an empty name the directory."""
        path = self._places.path_of(place, name)
        watched = self._places.watch_callbacks

        def fired(kind: int, _: object, __: object) -> m.Event:
            before = self._before
            return m.WatchFired(
                place, name, kind == protocol.DELETED, before is not None and path in before.members
            )

        read = protocol.pack_read(path, is_watched=True)
        looked = partial(self._looked, place, name)
        # The own members first: if the other one is gone already, the answer may be the grant.
        return [
            *self.watch_own_members(),
            (protocol.GET_DATA, read, looked, (path, watched.setdefault(path, fired))),
        ]

    def watch_own_members(self) -> list[Request]:
        """Return the requests that watch the acquire's own members, unless this connection already has the watches."""
        watched = self._places.watch_callbacks
        session = self._places.session
        if session.connection_count != self._connections:  # watches end with their connection
            watched.clear()
            self._connections = session.connection_count
        mine = [node for node in self._contender.nodes if session.chroot + node.path not in watched]
        return [self._watch_own(node) for node in mine]

    def _watch_own(self, node: m.MemberNode) -> Request:
        path = self._places.session.chroot + node.path

        def looked(code: int, data: bytes, at: int) -> m.Event | None:
            return m.OwnMemberGone(node.name) if code == protocol.NO_NODE else None

        def fired(kind: int, _: object, __: object) -> m.Event | None:
            if kind == protocol.DELETED:
                return m.OwnMemberGone(node.name)
            # Only its data have changed.
            self._places.session.send_requests(self._places.mailbox, [self._watch_own(node)])
            return None

        watch = path, self._places.watch_callbacks.setdefault(path, fired)
        return protocol.GET_DATA, protocol.pack_read(path, is_watched=True), looked, watch

    def _looked(self, place: int, name: str, code: int, data: bytes, at: int) -> m.Event | None:
        places = self._places
        session = self._places.session
        path = places.path_of(place, name)
        if code:
            is_gone = code == protocol.NO_NODE
            return (
                m.WatchReply(place, name, False) if is_gone else places.on_refused(path, EXCEPTIONS[code]())
            )
        text, by = protocol.unpack_node(data, at)
        if not name:
            return m.WatchReply(place, name, True, decode_limit(text))
        self._nearest = (name, text)
        self._nearest_place = place
        self._before = session.state.pending_creates.get(path[:-SEQUENCE_DIGITS]) or session.state.holds.get(
            path
        )
        if self._blocks_tasks():
            return self._already_held(HELD_BY_TASK, name, text)
        hold = _held_elsewhere(places, place)
        if hold is not None:  # perhaps on other servers: ask these
            found = partial(self._found_own, place, hold)
            session.send_requests(
                places.mailbox, [(protocol.GET_DATA, protocol.pack_read(hold.members[0]), found, None)]
            )
        stop_retaining_for_wait(places, place, self.since)
        watched = m.WatchReply(place, name, True, will_not_notify=self._is_silent(text, data, at))
        if by != session.id or is_known_here(session, path):
            return watched
        if self.suspect != path:
            self.suspect = path  # it may have been released just now: read it a second time
            session.send_requests(places.mailbox, self.watch(place, name))
            return None
        if identity.is_from_this_process(
            text
        ):  # no acquire and no hold knows it, so it would never be released
            log.warning("acquire.orphan_ahead", path=path, member=identity.describe(name, text))
            session.inbox.put((session.clean_up.discard, path, True))
        return watched

    def _is_silent(self, text: bytes, data: bytes, at: int) -> bool:
        """Whether a semaphore's member will not tell of its grant. It may hold already, by an earlier limit."""
        if not self._places.spec.rule.weight:
            return False
        is_older = protocol.unpack_zxids(data, at)[0] < self._places.limit[1]
        return is_older or protocol.unpack_version(data, at) != 0 or not text.endswith(WILL_NOTIFY_SUFFIX)

    def _found_own(self, place: int, hold: Hold, code: int, data: bytes, at: int) -> m.Event | None:
        if code or _held_elsewhere(self._places, place) is not hold:  # it may have been released just now
            return None
        return self._already_held(
            HELD_THROUGH_OTHER_CLIENT, hold.nodes[0].name, protocol.unpack_node(data, at)[0]
        )

    def _already_held(self, why: str, name: str, text: bytes) -> m.Event:
        """Return the event that ends a wait for this very owner, who has a member with this name and data."""
        held = f"in the queue as {identity.describe(name, text)}"
        return m.Stop(AlreadyHeldError(self._places.spec.display_path, why, held))

    def _blocks_tasks(self) -> bool:
        """Whether this thread waits for tasks on its own event loop, which is a deadlock."""
        spec = self._places.spec
        holds = self._places.session.state.holds
        if self._places.mailbox.__class__ is not SimpleQueue:
            return False
        if not spec.rule.weight:
            return self._before is not None and _is_blocked(self._before)
        here = [hold for hold in list(holds.values()) if hold.path == spec.path]
        names = [hold.nodes[0].name for hold in here if _is_blocked(hold)]
        return spec.rule.limit is not None and free_permits(names, spec.rule.limit) < spec.rule.weight


def _is_blocked(one: BaseAcquire | Hold) -> bool:
    is_used = not isinstance(one, Hold) or not (one.is_released_or_lost or one.is_idle)
    return is_used and identity.is_blocked_by_this_thread(one.task)


def _held_elsewhere(places: QueueRequests, place: int) -> Hold | None:
    """Return this very owner's hold of the lock through another client: with members ahead, it waits for itself."""
    directory = places.directories[place]
    (_, rule) = places.spec.queues[place]
    for one in all_sessions():
        if one is not places.session and one not in _inherited and directory.startswith(one.chroot):
            for marker in rule.peers:
                hold = one.find((directory[len(one.chroot) :], marker, places.acquire.owner.key))
                if hold is not None and not hold.is_idle:
                    return hold
    return None


def is_known_here(session: ZkSession, path: str) -> bool:
    """
    Whether an acquire or hold of this process may own this member of a session. `path` includes the chroot.

    Call this only with a member that an answer has shown. The answer to its create has arrived before that, or the
    connection was lost and its acquire still looks for it by name.
    """
    start = path[:-SEQUENCE_DIGITS]
    # In this order: a member is added to the next table before it is removed from the one before.
    return any(
        start in one.state.pending_creates
        or path in one.state.holds
        or path in one.clean_up.pending_deletes
        or start in one.clean_up.pending_deletes
        for one in session.sessions_on_same_client()
    )

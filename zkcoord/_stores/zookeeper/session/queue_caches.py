"""
Lists long queues of semaphores and read/write locks for the waiters of a session, from a copy; see
`rules/queue_cache.py`.

All of this runs on the service thread, which gets replies and watch events in the server's order. A *round* serves the
waiters that have asked since the last one began:

1. Watch their members, and those ahead of them. Each member is watched once.
2. Read the directory's stat. If the copy is current, answer from it.
3. Otherwise list the directory, which gives a new copy. So does a round that would have to watch many members.

After any error, each waiter sends its own requests, which report it.
"""

from functools import partial
from typing import NamedTuple, Protocol

from zkcoord._core import messages as m
from zkcoord._core.limits import decode_limit
from zkcoord._core.names import SEQUENCE_DIGITS
from zkcoord._lock.records import JOB_LOCK_NAME
from zkcoord._lock.spec import Spec
from zkcoord._runtime.mail import Mailbox, event_itself
from zkcoord._stores.zookeeper.rules.queue_cache import QueueCache, sequence_of
from zkcoord._stores.zookeeper.session import protocol
from zkcoord._stores.zookeeper.session.connection import (
    Request,
    SessionConnection,
    WatchCallback,
    children_key,
)
from zkcoord._stores.zookeeper.session.join_limit import LocalContenders
from zkcoord._stores.zookeeper.session.state import SessionState

#: To watch a member costs as much as so many names in a list.
_NAMES_FOR_A_WATCH = 10

#: Other sessions can outdate each copy. After so many lists in a row, the waiters send some of their own again.
_MISSES = 3
_LONGEST_REST = 32


class CacheUser(Protocol):
    """What is needed here of an acquire's `queue_requests.QueueRequests`."""

    spec: Spec
    directories: list[str]
    mailbox: Mailbox

    def on_cached_list(self, listed: m.ChildrenListed, written: int, connections: int) -> m.Event | None: ...


class ListRequest(NamedTuple):
    """
    A waiter's wish for a list.

    Attributes:
        name: its member.
        is_watched: it also wants `ChildrenChanged` when a member ahead goes.
        requests: its own way to get the same.
        connections: the number of the connection on which it has asked.
    """

    queue_requests: CacheUser
    local_contenders: LocalContenders
    prefix: str
    name: str
    is_watched: bool
    requests: list[Request]
    connection_count: int


class QueueCaches:
    """The queues for which acquires of one session have asked, until the last of them has ended."""

    def __init__(self, session: SessionConnection, tables: SessionState) -> None:
        self._session = session
        self._tables = tables
        self._queues: dict[tuple[str, bool], _CachedQueue] = {}

    def request_list(self, question: ListRequest) -> None:
        """Send the waiter its `Listed`."""
        key = _key(question.queue_requests)
        if key not in self._queues:
            self._queues[key] = _CachedQueue(self._session, self._tables, *key)
        self._queues[key].ask(question)

    def forget_acquire(self, places: CacheUser) -> None:
        """Forget an acquire that has ended."""
        if queue := self._queues.get(_key(places)):
            queue.users.pop(places, None)
            queue.watchers.pop(places, None)
            if not queue.users:
                del self._queues[_key(places)]
                queue.forget()


def _key(places: CacheUser) -> tuple[str, bool]:
    return places.directories[0], bool(places.spec.rule.weight)


class _CachedQueue:
    """
    The rounds for one directory.

    Attributes:
        users: the acquires that have asked, and have not ended.
        watchers: those that wait for `ChildrenChanged`.
    """

    def __init__(
        self, session: SessionConnection, tables: SessionState, directory: str, has_limit: bool
    ) -> None:
        self.users: dict[CacheUser, None] = {}
        self.watchers: dict[CacheUser, None] = {}
        self._session = session
        self._tables = tables
        self._directory = directory
        self._has_limit = has_limit
        self._connections = session.connection_count
        self._mirror: QueueCache | None = None
        self._watched: dict[str, WatchCallback] = {}
        self._round: list[ListRequest] = []
        self._later: list[ListRequest] = []
        self._misses = 0

    def ask(self, question: ListRequest) -> None:
        self.users[question.queue_requests] = None
        self._later.append(question)
        if not self._round:
            self._begin()

    def forget(self) -> None:
        """Drop the copy and its watches."""
        for name, fired in self._watched.items():
            self._session.unwatch(f"{self._directory}/{name}", fired)
        self._watched = {}
        self._mirror = None
        self._tell()

    # --- a round

    def _begin(self) -> None:
        asking = (one for one in self._later if one.queue_requests in self.users)
        self._round = sorted(asking, key=lambda one: sequence_of(one.name))
        self._later = []
        if not self._round:
            return
        if self._connections != self._session.connection_count:
            self._connections = self._session.connection_count
            self.forget()
        mine = [one.name for one in self._round]
        mirror = self._mirror
        if mirror is not None and mirror.add_own_members(mine):
            ahead = [name for name in mirror.up_to(mine[-1]) if name not in self._watched]
            if _NAMES_FOR_A_WATCH * sum(map(self._is_foreign, ahead)) <= len(mirror):
                stat: Request = protocol.EXISTS, protocol.pack_read(self._directory), self._counted, None
                self._send([*map(self._watch, ahead), stat])
                return
        self._list()

    def _is_foreign(self, name: str) -> bool:
        path = f"{self._directory}/{name}"
        return path[:-SEQUENCE_DIGITS] not in self._tables.pending_creates and path not in self._tables.holds

    def _counted(self, code: int, data: bytes, at: int) -> None:
        mirror = self._mirror
        if code or mirror is None:
            self._end_round(None)
            return
        stat = protocol.unpack_directory_stat(data, at)
        if mirror.is_current(stat, [one.name for one in self._round]):
            self._misses = 0
            self._end_round(mirror, stat.children)
        else:
            self._list()

    def _list(self) -> None:
        """Get a new copy. The stat of the list shows whether the limit is still the same."""
        self._misses += 1
        if not self._misses % _MISSES:
            self._round[0].local_contenders.uncached_lists_left = min(self._misses, _LONGEST_REST)
        limit = None
        written = None

        def read_limit(code: int, data: bytes, at: int) -> None:
            nonlocal limit, written
            if not code:
                limit = decode_limit(protocol.unpack_node(data, at)[0])
                written = protocol.unpack_zxids(data, at)[1]

        def listed(code: int, data: bytes, at: int) -> None:
            children = () if code else protocol.unpack_children(data, at)
            self._mirror = None
            if not code and JOB_LOCK_NAME not in children and bool(limit) == self._has_limit:
                stat = protocol.unpack_directory_stat(data, protocol.stat_offset_after_children(data, at))
                if stat.data_zxid == written:
                    self._mirror = QueueCache(children, stat, limit or None)
            self._end_round(self._mirror, len(children))

        # From now on: the event of an older watch, ahead of the reply, takes this one out of the session's table.
        watchers = {
            one.queue_requests: None
            for one in self._round
            if one.is_watched and one.queue_requests in self.users
        }
        self.watchers |= watchers
        is_watched = bool(watchers)
        watch = (children_key(self._directory), self._tell) if is_watched else None
        data: Request = protocol.GET_DATA, protocol.pack_read(self._directory), read_limit, None
        self._send(
            [
                data,
                (
                    protocol.GET_CHILDREN2,
                    protocol.pack_read(self._directory, is_watched=is_watched),
                    listed,
                    watch,
                ),
            ]
        )

    def _end_round(self, mirror: QueueCache | None, count: int = 0) -> None:
        """Answer from a copy of `count` children; without one, send each waiter's own requests."""
        children = () if mirror is None else mirror.children(self._round[-1].name, count)
        for one in self._round:
            places = one.queue_requests
            if places not in self.users:
                continue
            if mirror is None or self._connections != self._session.connection_count:
                self._session.send_requests(places.mailbox, one.requests)
                continue
            if one.is_watched:
                self.watchers[places] = None
            listed = m.ChildrenListed(one.prefix, 0, children, mirror.limit, one.is_watched, count)
            places.mailbox.put((places.on_cached_list, listed, mirror.data_zxid, one.connection_count))
        self._begin()

    def _send(self, requests: list[Request]) -> None:
        if self.users:
            self._session.send_requests(self._session.inbox, requests)

    # --- watches

    def _watch(self, name: str) -> Request:
        """Not with ``exists``, which would leave a watch on a member that is gone."""
        path = f"{self._directory}/{name}"
        fired = self._watched.setdefault(name, partial(self._fired, name))
        return (
            protocol.GET_DATA,
            protocol.pack_read(path, is_watched=True),
            partial(self._looked, name),
            (path, fired),
        )

    def _looked(self, name: str, code: int, data: bytes, at: int) -> None:
        if code == protocol.NO_NODE:
            self._gone(name)
        elif code:
            self.forget()

    def _fired(self, name: str, kind: int, *_: object) -> None:
        if kind == protocol.DELETED:
            self._gone(name)
        elif name in self._watched:
            self._send([self._watch(name)])

    def _gone(self, name: str) -> None:
        self._watched.pop(name, None)
        if self._mirror is not None:
            self._mirror.remove(name)
        self._tell()

    def _tell(self, *_: object) -> None:
        watchers, self.watchers = self.watchers, {}
        for places in watchers:
            places.mailbox.put((event_itself, m.ChildrenChanged(), None, None))

"""
Lists long queues of semaphores and read/write locks from a cache, so that a session's waiters need not each read them.

A *queue* is the children of a lock's directory, and each *member* in it is the znode of one holder or waiter. A waiter
needs a *list* of these names whenever the queue moves, to see whether it has the lock now. A semaphore's waiter also
needs the *limit*: the number of permits, which is the directory's data.

A `QueueCache` has the names from one list, and drops a member when its watch reports the delete. New members join
behind, so a waiter need not know them. The directory's stat shows whether the cache has missed a delete or a new limit.

All of this runs on the session's service thread, which gets replies and watch events in the server's order. A *round*
serves the waiters that have requested a list since the last round began:

1. Watch their members and the members ahead of them, unless these are watched already.
2. Read the directory's stat. The events of all earlier deletes arrive before it. If the cache is current, reply from
   it.
3. Otherwise list the directory, which gives a new cache, and reply from that.

A round begins at step 3 if it has no usable cache, or if step 1 would cost more than a list. If it ends without a
cache, as after an error, each waiter's own requests are sent, so that the waiter handles the server's replies itself.

A *mailbox* is the queue in which a waiting thread or task receives messages from other threads.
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

#: To watch one member costs as much as this number of names in a list.
_NAMES_PER_WATCH = 10

#: Other sessions can outdate each new cache. After this number of misses in a row, the waiters bypass the
#: cache for some lists.
_MISSES_BEFORE_BYPASS = 3
#: The most lists for which they bypass it at a time.
_MAX_UNCACHED_LISTS = 32


class CacheUser(Protocol):
    """
    The part of an acquire's `queue_requests.QueueRequests` that this file needs. It stands for the waiter.

    `_CachedQueue._end_round` sends `on_cached_list` to the waiter, which calls it to get the list as an event.
    """

    spec: Spec
    directories: list[str]
    mailbox: Mailbox

    def on_cached_list(
        self, listed: m.ChildrenListed, data_zxid: int, connection_count: int
    ) -> m.Event | None: ...


class ListRequest(NamedTuple):
    """
    A waiter's request for a list of its queue.

    Attributes:
        queue_requests: the waiter.
        local_contenders: what the session's acquires of this lock share.
        prefix: the name of the waiter's member without the sequence number, which identifies its attempt.
        name: the whole name of the waiter's member.
        is_watched: whether the waiter also wants `ChildrenChanged` when a member ahead is deleted.
        requests: the requests that get the same list from the server, if the cache cannot.
        connection_count: the number of the connection on which the waiter has made this request.
    """

    queue_requests: CacheUser
    local_contenders: LocalContenders
    prefix: str
    name: str
    is_watched: bool
    requests: list[Request]
    connection_count: int


class QueueCaches:
    """The cached queues of one session. Each is kept until the last acquire that has used it has ended."""

    def __init__(self, session: SessionConnection, state: SessionState) -> None:
        self._session = session
        self._state = state
        self._queues: dict[tuple[str, bool], _CachedQueue] = {}

    def request_list(self, request: ListRequest) -> None:
        """Have a `ChildrenListed` event, or the replies to the waiter's own requests, put into the waiter's mailbox."""
        key = _cache_key(request.queue_requests)
        if key not in self._queues:
            self._queues[key] = _CachedQueue(self._session, self._state, *key)
        self._queues[key].add_request(request)

    def forget_acquire(self, queue_requests: CacheUser) -> None:
        """Forget an acquire that has ended. If it was the last user of its queue's cache, drop the cache."""
        if queue := self._queues.get(_cache_key(queue_requests)):
            queue.users.pop(queue_requests, None)
            queue.watchers.pop(queue_requests, None)
            if not queue.users:
                del self._queues[_cache_key(queue_requests)]
                queue.forget()


def _cache_key(queue_requests: CacheUser) -> tuple[str, bool]:
    """Return the key of a waiter's cache: the directory, and whether the lock is a semaphore."""
    # `weight` is the number of permits that a semaphore's member takes, and 0 for other locks.
    return queue_requests.directories[0], bool(queue_requests.spec.rule.weight)


class _CachedQueue:
    """
    Keeps the cache of one directory, and runs its rounds, one at a time.

    Attributes:
        users: the acquires that have requested a list, and have not ended.
        watchers: the users that wait for `ChildrenChanged`.
    """

    def __init__(
        self, session: SessionConnection, state: SessionState, directory: str, has_limit: bool
    ) -> None:
        self.users: dict[CacheUser, None] = {}
        self.watchers: dict[CacheUser, None] = {}
        self._session = session
        self._state = state
        self._directory = directory
        self._has_limit = has_limit  # whether the lock is a semaphore
        # The number of the connection to which the cache and its watches belong.
        self._connection_count = session.connection_count
        self._cache: QueueCache | None = None
        self._watch_callbacks: dict[str, WatchCallback] = {}  # by the names of the watched members
        self._round: list[ListRequest] = []  # the requests of the running round, in the queue's order
        self._next_round: list[ListRequest] = []  # the requests for the next round
        self._misses = 0  # how many rounds in a row have had to list the directory

    def add_request(self, request: ListRequest) -> None:
        """Add a request to the next round, and begin that round unless one is running."""
        self.users[request.queue_requests] = None
        self._next_round.append(request)
        if not self._round:
            self._begin_round()

    def forget(self) -> None:
        """Drop the cache and its watches, and notify `watchers`, which would otherwise miss a change."""
        for name, on_event in self._watch_callbacks.items():
            self._session.unwatch(f"{self._directory}/{name}", on_event)
        self._watch_callbacks = {}
        self._cache = None
        self._notify_watchers()

    # --- a round

    def _begin_round(self) -> None:
        """Begin a round for the waiting requests, if there are any: check the cache if that is cheap, or else list."""
        requests = (request for request in self._next_round if request.queue_requests in self.users)
        self._round = sorted(requests, key=lambda request: sequence_of(request.name))
        self._next_round = []
        if not self._round:
            return
        # The cache and its watches do not outlast a reconnect.
        if self._connection_count != self._session.connection_count:
            self._connection_count = self._session.connection_count
            self.forget()
        own_names = [request.name for request in self._round]
        cache = self._cache
        # `add_own_members` appends the waiters' new members. It returns False at a gap in the sequence numbers, where
        # the cache may lack another member.
        if cache is not None and cache.add_own_members(own_names):
            # `up_to` returns the members from the front of the queue up to this one.
            unwatched = [name for name in cache.up_to(own_names[-1]) if name not in self._watch_callbacks]
            # Use the cache only if watching the members of other sessions costs no more than a list.
            if _NAMES_PER_WATCH * sum(map(self._is_foreign, unwatched)) <= len(cache):
                # A request has the operation, its body, the callback for the reply, and a watch or None. The callback
                # gets the error code, the received bytes, and the offset of the reply's body in them.
                read_stat: Request = protocol.EXISTS, protocol.pack_read(self._directory), self._on_stat, None
                self._send([*map(self._watch, unwatched), read_stat])
                return
        self._list()

    def _is_foreign(self, name: str) -> bool:
        """Return whether a member belongs to no acquire or hold of this session."""
        path = f"{self._directory}/{name}"
        # `pending_creates` is keyed by a member's path without the sequence number, and `holds` by the whole path.
        return path[:-SEQUENCE_DIGITS] not in self._state.pending_creates and path not in self._state.holds

    def _on_stat(self, code: int, data: bytes, offset: int) -> None:
        """Handle the directory's stat: end the round from the cache if that is current, or else list the directory."""
        cache = self._cache
        if code or cache is None:
            self._end_round(None)
            return
        stat = protocol.unpack_directory_stat(data, offset)
        # The stat shows whether the cache has missed a delete or a change of the limit.
        if cache.is_current(stat, [request.name for request in self._round]):
            self._misses = 0
            self._end_round(cache, stat.children)
        else:
            self._list()

    def _list(self) -> None:
        """
        Read the directory's data and children, make a new cache of them, and end the round.

        There is no cache, and so the waiters read for themselves, if:

        - the stat in the list's reply shows that the data have changed between the two reads, so that the limit is
          outdated;
        - the directory may be that of a scheduled job, which has a child with the name `JOB_LOCK_NAME`; or
        - the data do not fit the kind of lock: a semaphore has a limit, and no other lock does.
        """
        self._misses += 1
        # At every third miss in a row, this lock's waiters bypass the cache for their next lists. The more misses, the
        # more lists.
        if not self._misses % _MISSES_BEFORE_BYPASS:
            self._round[0].local_contenders.uncached_lists_left = min(self._misses, _MAX_UNCACHED_LISTS)
        limit = None
        data_zxid = None

        def on_data(code: int, data: bytes, offset: int) -> None:
            nonlocal limit, data_zxid
            if not code:
                # The limit is None if the znode has no data, and 0 if its data are not a limit.
                limit = decode_limit(protocol.unpack_node(data, offset)[0])
                # This is the stat's mzxid: the transaction that last wrote the data.
                data_zxid = protocol.unpack_zxids(data, offset)[1]

        def on_children(code: int, data: bytes, offset: int) -> None:
            children = () if code else protocol.unpack_children(data, offset)
            self._cache = None
            if not code and JOB_LOCK_NAME not in children and bool(limit) == self._has_limit:
                stat = protocol.unpack_directory_stat(data, protocol.stat_offset_after_children(data, offset))
                if stat.data_zxid == data_zxid:
                    self._cache = QueueCache(children, stat, limit or None)
            self._end_round(self._cache, len(children))

        # Register the watchers now, not with the reply: the event of an older watch can arrive ahead of the
        # reply, and takes the new watch out of the session's table.
        watchers = {
            request.queue_requests: None
            for request in self._round
            if request.is_watched and request.queue_requests in self.users
        }
        self.watchers |= watchers
        is_watched = bool(watchers)
        watch = (children_key(self._directory), self._notify_watchers) if is_watched else None
        read_data: Request = protocol.GET_DATA, protocol.pack_read(self._directory), on_data, None
        self._send(
            [
                read_data,
                (
                    protocol.GET_CHILDREN2,
                    protocol.pack_read(self._directory, is_watched=is_watched),
                    on_children,
                    watch,
                ),
            ]
        )

    def _end_round(self, cache: QueueCache | None, count: int = 0) -> None:
        """
        Send each waiter of the round its list from `cache`, and begin the next round.

        `count` is the number of all children. Without a cache, or after a reconnect, send each waiter's own requests.
        """
        # This leaves out the members behind the round's last waiter.
        children = () if cache is None else cache.children(self._round[-1].name, count)
        for request in self._round:
            queue_requests = request.queue_requests
            if queue_requests not in self.users:
                continue
            if cache is None or self._connection_count != self._session.connection_count:
                self._session.send_requests(queue_requests.mailbox, request.requests)
                continue
            if request.is_watched:
                self.watchers[queue_requests] = None
            # The 0 is the index of the queue among the lock's directories.
            listed = m.ChildrenListed(request.prefix, 0, children, cache.limit, request.is_watched, count)
            # A message is a function and its three arguments, and the waiter calls it to get the event.
            # `on_cached_list` records the limit and returns `listed`, or None if the connection has changed since the
            # request.
            queue_requests.mailbox.put(
                (queue_requests.on_cached_list, listed, cache.data_zxid, request.connection_count)
            )
        self._begin_round()

    def _send(self, requests: list[Request]) -> None:
        """Send requests whose replies come to the service thread, unless all users have ended."""
        if self.users:
            self._session.send_requests(self._session.inbox, requests)

    # --- watches

    def _watch(self, name: str) -> Request:
        """Return a request that watches a member. ``exists`` would leave a watch on a member that is gone."""
        path = f"{self._directory}/{name}"
        on_event = self._watch_callbacks.setdefault(name, partial(self._on_watch_event, name))
        return (
            protocol.GET_DATA,
            protocol.pack_read(path, is_watched=True),
            partial(self._on_watch_reply, name),
            (path, on_event),
        )

    def _on_watch_reply(self, name: str, code: int, data: bytes, offset: int) -> None:
        """Handle the reply to the request that watches a member. After an error, the cache cannot be kept current."""
        if code == protocol.NO_NODE:
            self._remove_member(name)
        elif code:
            self.forget()

    def _on_watch_event(self, name: str, kind: int, *_: object) -> None:
        """Handle a member's watch event: remove a deleted member, or else watch it again."""
        if kind == protocol.DELETED:
            self._remove_member(name)
        elif name in self._watch_callbacks:
            self._send([self._watch(name)])

    def _remove_member(self, name: str) -> None:
        """Remove a deleted member from the cache, and notify `watchers`."""
        self._watch_callbacks.pop(name, None)
        if self._cache is not None:
            self._cache.remove(name)
        self._notify_watchers()

    def _notify_watchers(self, *_: object) -> None:
        """Send `ChildrenChanged` to all `watchers`, and forget them: like a watch, it fires once."""
        watchers, self.watchers = self.watchers, {}
        for queue_requests in watchers:
            # `event_itself` just returns its first argument to the waiter.
            queue_requests.mailbox.put((event_itself, m.ChildrenChanged(), None, None))

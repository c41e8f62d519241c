"""
Builds the requests of one acquire about its locks' directories and its own members, and turns their replies into
events.

A lock's *directory* is the znode at its path. A *member* is the ephemeral child of one holder or waiter, and the
members form the lock's *queue*. A member's name is a unique *prefix* and a sequence number. A multi-lock joins several
queues, which `queue_index` numbers. A semaphore's *limit*, its number of permits, is its directory's data. An *owner*
is the thread, task or name for which a lock is acquired.

The acquire has a state machine, which takes *events* and gives *commands*. For a command, the acquire calls a method
here, and sends the requests that it returns. A `Request` is (operation, packed body, callback, watch). The acquire
calls the callback with the reply's error code (0 = success), the received bytes, and the offset of the body in them.
The callback returns the next event, or None if there is nothing to act on. A `Stop` event ends the acquire.

A request that is lost with its connection is not repeated here. After the reconnect, the state machine gets the event
`Connected`, and *recovers*: it gives the commands that it still needs. The same happens at `resumes_at`.

Directories are container nodes, which the server deletes when they have been empty for a while. So locks that are used
only once leave nothing behind. On servers without containers, directories are persistent nodes. A missing chroot is
also created, as a persistent node, since it belongs to the application.

The creates of directories that may be missing are sent in front of the member's create, which shows whether they
worked.
"""

import weakref
from collections.abc import Generator, Sequence
from functools import partial
from typing import Any

from kazoo.exceptions import (
    EXCEPTIONS,
    BadVersionError,
    NoAuthError,
    NodeExistsError,
    NoNodeError,
    UnimplementedError,
)
from kazoo.protocol.serialization import CheckVersion, Create, Delete, GetACL, GetData, SetData, Transaction
from kazoo.security import ACL, Permissions

from zkcoord._core import messages as m
from zkcoord._core.limits import decode_limit, encode_limit
from zkcoord._core.messages import ChildrenListed, Created, Event, MemberNode, ParentsMade
from zkcoord._core.names import SEQUENCE_DIGITS
from zkcoord._core.paths import parent
from zkcoord._lock import identity
from zkcoord._lock.acquire import BaseAcquire
from zkcoord._lock.database.kept import explain_full_session
from zkcoord._lock.members import json_object
from zkcoord._lock.records import JOB_LOCK_NAME, JOB_RECIPE
from zkcoord._runtime.clock import now
from zkcoord._stores.zookeeper.kazoo.records import (
    DEFAULT_MAX_REQUEST_BYTES,
    NO_REPLY_ERRORS,
    NOT_APPLIED_ERRORS,
    OVERLOAD_ERRORS,
    CreateContainer,
    transaction_error_of,
    with_denied_znode,
)
from zkcoord._stores.zookeeper.rules.directories import LASTING_S
from zkcoord._stores.zookeeper.session import protocol
from zkcoord._stores.zookeeper.session.budget import size_of
from zkcoord._stores.zookeeper.session.connection import Request, WatchCallback, children_key
from zkcoord._stores.zookeeper.session.protocol import EPHEMERAL_SEQUENTIAL
from zkcoord._stores.zookeeper.session.session import ZkSession
from zkcoord.errors import ConfigError, SessionFullError

#: A generator that yields kazoo's request records one by one. For each, it is sent the result and the error,
#: one of which is None.
type Requests[T] = Generator[Any, tuple[Any, Exception | None], T]

#: Ends the data of a semaphore's member whose owner promises to wake the waiter behind when it gets its permits.
WILL_NOTIFY_SUFFIX = b',"tells":true}'

#: The most bytes that a create in a transaction needs in addition to its path (`size_of`), data and ACL,
#: including its share of the headers.
_FRAMING_BYTES = 16

_OVERLOAD_CODES = frozenset(error.code for error in OVERLOAD_ERRORS)

#: First and longest pause if the server is overloaded, in seconds. It doubles each time.
_FIRST_PAUSE_S = 0.05
_MAX_PAUSE_S = 1.0


class QueueRequests:
    """
    The requests of one acquire. Only the thread or task of that acquire may use this object.

    Attributes:
        acl: the ACL of the members and directories that are created here.
        directories: the full path of each queue's directory on the server.
        member_prefixes: the full paths, without sequence numbers, of own members that may be on the server.
        watch_callbacks: the callbacks of the acquire's watches, by path.
        data: the data of the acquire's members.
        resumes_at: the time at which to repeat requests that the server has refused; None if there is no pause.
        limit: a semaphore's limit at the last list, and the zxid of the transaction that has written it.
        uses_queue_cache: whether the acquire has requested a list from `ZkSession.queue_caches`.
        deferred_list: a list command that waits for the name of the new member, which that cache needs.
    """

    uses_queue_cache = False
    deferred_list: m.ListChildren | None = None

    def __init__(self, session: ZkSession, acquire: BaseAcquire, acl: tuple[ACL, ...]) -> None:
        self.session = session
        self._acquire_ref = weakref.ref(acquire)  # a cycle would leave each acquire to the garbage collector
        # The replies and events for the acquire arrive in this queue.
        self.mailbox = acquire.mailbox
        # The lock's arguments. `spec.queues` has a (path, rule) for each queue. A rule's `weight` is the number of
        # permits to take, and is 0 unless the lock is a semaphore. Its `limit` is the caller's limit, or None.
        self.spec = acquire.spec
        self.acl = acl
        self.directories: list[str] = [session.chroot + path for path, _ in acquire.spec.queues]
        self.member_prefixes: list[str] = []
        self.watch_callbacks: dict[str, WatchCallback] = {}
        self.data = b""
        self.resumes_at: float | None = None
        self.limit: tuple[int | None, int] = None, 0
        self._pause_s = _FIRST_PAUSE_S
        self._on_children_changed: WatchCallback | None = (
            None  # the one callback for watches on a semaphore's children
        )
        self._has_missed_directory = False  # whether a member's create has found a directory missing

    @property
    def acquire(self) -> BaseAcquire:
        """The acquire, which owns this object."""
        acquire = self._acquire_ref()
        assert acquire is not None
        return acquire

    def path_of(self, queue_index: int, name: str) -> str:
        """Return the full path of a member; with an empty name, that of the directory."""
        return f"{self.directories[queue_index]}/{name}" if name else self.directories[queue_index]

    # --- the acquire's own members

    def create(self, prefix: str, number: str, other_prefixes: tuple[str, ...]) -> list[Request]:
        """
        Return the requests that create a member, preceded by the creates of directories that may be missing.

        1. Build the member's data: a JSON object that describes the owner, or, for a lock that replaces kazoo's, only
           its `identifier`.
        2. Record the paths before anything is sent, so that an interrupted create is cleaned up.
        3. Count them in the session's *budget*, which limits the bytes of the paths of its ephemeral znodes. It can
           refuse them, but a waiter that creates its member again, as in a new session, keeps its share.
        4. Return the requests. For a multi-lock, send them here instead, with the members in one transaction.

        If the create exceeds a size limit, post a `Stop` to the acquire, and return no requests.

        Args:
            prefix: the member's name in the first queue, without the sequence number.
            number: the sequence number to use; empty if the server is to choose it. A reader whose owner holds the
                write lock takes the number of that member, and so its place in the queue.
            other_prefixes: the prefixes in a multi-lock's other queues.
        """
        acquire = self.acquire
        identifier = self.spec.identifier
        data = identity.encode(acquire.owner, self.spec.label) if identifier is None else identifier
        # A semaphore's member wakes the waiter behind by a write to itself, so it can promise that only if the ACL
        # allows writes. The suffix replaces the object's closing brace.
        if (
            self.spec.rule.weight
            and identifier is None
            and any(entry.perms & Permissions.WRITE for entry in self.acl)
        ):
            data = data[:-1] + WILL_NOTIFY_SUFFIX
        self.data = data
        paths = [self.path_of(0, prefix)]
        if other_prefixes:
            paths += [self.path_of(queue_index, name) for queue_index, name in enumerate(other_prefixes, 1)]
            creates = [Create(path, data, list(self.acl), EPHEMERAL_SEQUENTIAL) for path in paths]
            # By default, this raises if the servers could not read the transaction back from their logs.
            try:
                self.session.budget.check_record(creates)
            except ConfigError as too_large:
                acquire.post(self.on_refused(self.spec.path, too_large))
                return []
        is_retry = bool(self.member_prefixes)
        # The members of earlier attempts are gone or being deleted, so the budget must not count them again.
        for path in self.member_prefixes:
            self.session.state.pending_creates.pop(path, None)
        self.member_prefixes += paths
        for path in paths:
            self.session.state.pending_creates[path] = acquire
        budget = self.session.budget
        size = size_of(paths, SEQUENCE_DIGITS)
        if is_retry:
            budget.ledger.spend(size)
        elif error := budget.error_if_full(self.spec.path, size):
            # If an open database transaction keeps locks in this session, this returns a sentence that says so.
            if cause := explain_full_session(self.session.service):
                error.add_note(cause)
            acquire.post(self.on_create_failed(prefix, paths, error))
            return []
        if other_prefixes:
            bytes_per_create = len(data) + len(protocol.pack_acl(self.acl)) + _FRAMING_BYTES
            # Create the directories only if the transaction fits into a request. One that is too large would leave
            # containers without a first child, which are never removed.
            if size + len(paths) * bytes_per_create < DEFAULT_MAX_REQUEST_BYTES and (
                directory_creates := self._directory_creates()
            ):
                self.session.send_requests(self.mailbox, directory_creates)
            self.send(self.create_all(prefix, paths, creates))
            return []
        flags = protocol.EPHEMERAL if number else protocol.EPHEMERAL_SEQUENTIAL
        body = protocol.pack_create(paths[0] + number, data, protocol.pack_acl(self.acl), flags)
        operation = (
            protocol.CREATE if protocol.CREATE2 in self.session.operations.unsupported else protocol.CREATE2
        )
        # If the server turns out to lack the operation, a probing request adds it to `operations.unsupported` before it
        # calls the callback.
        create = self.session.probing_request(
            operation, body, partial(self._on_created, operation, prefix, paths)
        )
        # The directory is assumed to exist if it has the owner's write member, or this client has just used it.
        if number or self.session.directories.is_in_use(self.directories[0], now()):
            return [create]
        return [*self._directory_creates(), create]

    def _on_created(
        self, operation: int, prefix: str, paths: list[str], code: int, data: bytes, offset: int
    ) -> m.Event | None:
        """Return the event for the reply to a member's create: `Created`, unless it has failed."""
        has_stat = operation == protocol.CREATE2
        if code == protocol.UNIMPLEMENTED and operation in self.session.operations.unsupported:
            self.resumes_at = now()  # recover as after a lost connection, then with a plain create
            return None
        if code:
            return self.on_create_failed(prefix, paths, EXCEPTIONS[code]())
        path, czxid, session = (
            protocol.unpack_created(data, offset)
            if has_stat
            else (protocol.unpack_created_path(data, offset), 0, 0)
        )
        return m.Created(prefix, (m.MemberNode(self.spec.path, path.rpartition("/")[2], czxid, session),))

    def on_create_failed(self, prefix: str, paths: list[str], error: Exception) -> m.Event | None:
        """Return the event for a failed create of members with these paths; None if the acquire recovers later."""
        if isinstance(error, (*NOT_APPLIED_ERRORS, SessionFullError)):  # there is nothing to clean up
            self.member_prefixes = [path for path in self.member_prefixes if path not in paths]
            for path in paths:
                self.session.state.pending_creates.pop(path, None)
        if isinstance(error, NoNodeError):
            return m.ParentMissing(prefix)
        return self.on_refused(self.spec.path, with_denied_znode(error, self.directories[0], "CREATE"))

    def on_own_stat(self, queue_index: int, name: str, code: int, data: bytes, offset: int) -> m.Event | None:
        """Return the event for the reply to a read of the own member's stat. Its node is None if the member is gone."""
        directory = self.spec.queues[queue_index][0]
        if code and code != protocol.NO_NODE:
            return self.on_refused(f"{directory}/{name}", EXCEPTIONS[code]())
        return m.OwnStatRead(
            queue_index,
            name,
            None if code else m.MemberNode(directory, name, *protocol.unpack_stat(data, offset)),
        )

    # --- the directories

    def _uses_containers(self) -> bool:
        """Return whether new directories are to be container nodes, rather than persistent nodes."""
        is_kazoos = self.spec.identifier is not None  # kazoo's locks fail if their directory vanishes
        return not is_kazoos and protocol.CREATE_CONTAINER not in self.session.operations.unsupported

    def _directory_creates(self) -> list[Request]:
        """
        Return the creates of the directories that may be missing, parents first. A semaphore's contains its limit.
        """
        session = self.session
        rule = self.spec.rule
        requests = []
        if rule.weight and rule.limit is None:
            return []  # a new semaphore needs a limit
        for directory in self.directories:
            # `possibly_missing` returns the levels of the path that are not assumed to exist, from the top down.
            for path, unused_s in session.directories.possibly_missing(directory, now()):
                data = encode_limit(rule.limit) if rule.limit and path == directory else b""
                operation = protocol.CREATE_CONTAINER
                flags = protocol.CONTAINER
                if data or not self._uses_containers():
                    operation = protocol.CREATE
                    flags = protocol.PERSISTENT
                body = protocol.pack_create(path, data, protocol.pack_acl(self.acl), flags)
                requests.append(
                    session.probing_request(
                        operation, body, partial(self._on_directory_create, path, flags, unused_s)
                    )
                )
        return requests

    def _on_directory_create(
        self, path: str, flags: int, unused_s: float, code: int, data: bytes, offset: int
    ) -> None:
        """
        Learn from the reply to a directory's create whether later acquires need to send that create.

        They stop sending it once the directory has survived `LASTING_S` without use, in total. A directory that still
        exists has survived `unused_s`, the time for which this client had not used it. If the create was for a
        persistent node, or was forbidden, another would be of no use, so the whole `LASTING_S` is credited at once.

        The session also records which directories are new containers, in order to refuse data that would vanish with
        them.
        """
        if flags == protocol.PERSISTENT or code == protocol.NO_AUTH:
            self.session.directories.record_survival(path, LASTING_S)
            if not code:
                self.session.directories.record_persistent(path)
        elif code == protocol.NODE_EXISTS:
            self.session.directories.record_survival(path, unused_s)
        elif not code:
            self.session.directories.record_container(path, protocol.unpack_created_zxid(data, offset))

    def list_queue(self, prefix: str, queue_index: int) -> list[Request]:
        """Return the requests that read a queue's members and, for a semaphore, its limit."""
        path = self.directories[queue_index]
        listing = _Listing(self, prefix, queue_index)
        requests: list[Request] = [
            (protocol.GET_CHILDREN, protocol.pack_read(path), listing.on_children, None)
        ]
        if listing.rule.weight:
            # The limit must be read after the list. The members ahead only become fewer, so a member that fits by that
            # list still fits. In the other order, a shrink in between would grant permits by the old limit.
            requests.append((protocol.GET_DATA, protocol.pack_read(path), listing.on_limit, None))
        return requests

    def list_again(self, prefix: str, is_watched: bool) -> Request:
        """
        Return a single request that lists a semaphore's members again. `is_watched` also watches the children.

        This saves the second request of `list_queue`: the stat in the reply shows whether the directory's data, and so
        the limit, are still those in `self.limit`. If not, or if the directory is gone, `list_queue` is sent after all.
        """
        path = self.directories[0]
        session = self.session
        connection_count = session.connection_count

        def on_reply(code: int, data: bytes, offset: int) -> m.Event | None:
            if connection_count != session.connection_count or code == protocol.CONNECTION_LOSS:
                return None
            if code and code != protocol.NO_NODE:
                return self.on_refused(self.spec.path, EXCEPTIONS[code]())
            limit, data_zxid = self.limit
            if (
                not code
                and protocol.unpack_directory_stat(
                    data, protocol.stat_offset_after_children(data, offset)
                ).data_zxid
                == data_zxid
            ):
                return m.ChildrenListed(prefix, 0, protocol.unpack_children(data, offset), limit, is_watched)
            session.send_requests(self.mailbox, self.list_queue(prefix, 0))
            return None

        watch = None
        if is_watched:
            self._on_children_changed = self._on_children_changed or (lambda *_: m.ChildrenChanged())
            watch = children_key(path), self._on_children_changed
        return protocol.GET_CHILDREN2, protocol.pack_read(path, is_watched=is_watched), on_reply, watch

    def on_cached_list(
        self, listed: m.ChildrenListed, data_zxid: int, connection_count: int
    ) -> m.Event | None:
        """
        Return a list that has come from the session's cache, and record its limit; None if it is of an old connection.

        `data_zxid` is the zxid of the transaction that has stored the limit.
        """
        if connection_count != self.session.connection_count:
            return None  # a `Connected` follows
        if listed.limit:
            self.session.limits.remember(self.spec.path, listed.limit)
        self.limit = listed.limit, data_zxid
        return listed

    def notify_successor(self, name: str) -> Request:
        """
        Return a write to the own member `name`, which wakes the semaphore's waiter that watches it.

        The write expects version 0, so it fails if another client's write has already woken that waiter.
        """
        return (
            protocol.SET_DATA,
            # The data stays the same; the last argument is the expected version.
            protocol.pack_set_data(self.path_of(0, name), self.data, 0),
            protocol.ignore_reply,
            None,
        )

    def on_synced(self, code: int, data: bytes, offset: int) -> m.Event | None:
        """
        Handle the reply to a sync with the leader. Pause if the server was overloaded: the next list may be outdated.
        """
        return self.on_refused(self.spec.path, EXCEPTIONS[code]()) if code in _OVERLOAD_CODES else None

    def on_refused(self, path: str, error: Exception) -> m.Event | None:
        """
        Return `Stop` for an error that ends the acquire.

        Return None after a lost connection. Also return None if the server is overloaded, and set `resumes_at`.
        """
        if isinstance(error, NO_REPLY_ERRORS):
            return None
        if not isinstance(error, OVERLOAD_ERRORS):
            return m.Stop(m.Refused(path, error))
        if self.resumes_at is None:
            self.resumes_at = now() + self._pause_s
            self._pause_s = min(_MAX_PAUSE_S, 2 * self._pause_s)
        return None

    # --- rare requests, which use kazoo's records

    def send(self, requests: Requests[Event | None]) -> None:
        """
        Send the requests of one of the generators below, each after the reply to the one before.

        The replies come through `mailbox`, the acquire's queue of messages. The event that the generator returns is
        posted there, too.
        """

        def advance(*reply: Any) -> None:
            try:
                request = requests.send(reply) if reply else next(requests)
            except StopIteration as stop:
                self.acquire.post(stop.value)
            else:
                self.session.submit(self.mailbox, request, advance)

        advance()

    def withdraw(self, command: m.Withdraw) -> Requests[Event | None]:
        """
        Delete the members of a non-blocking acquire, but only if the members that block it still exist.

        If one of those has gone, the acquire may yet get the lock, so it keeps its place. Return `Withdrawn`, which
        says whether the members were deleted, or the event for an error.
        """
        checks = [CheckVersion(self.path_of(command.queue_index, name), -1) for name in command.blockers]
        deletes = [
            Delete(self.path_of(queue_index, node.name), -1) for queue_index, node in enumerate(command.nodes)
        ]
        results, error = yield Transaction([*checks, *deletes])
        failure = transaction_error_of(results or ()) or error
        if failure is None or isinstance(failure, NoNodeError):
            return m.Withdrawn(command.prefix, failure is None)
        return self.on_refused(self.spec.path, failure)

    def trigger_watches(self, queue_index: int) -> Requests[Event | None]:
        """
        Fire the watches on a queue's children: create and delete a child in one transaction, so no list shows it.

        A non-blocking acquire that gives up without having joined the queue does this. It tells a holder that only
        keeps the lock for reuse (``linger=``) that another client wants it.
        """
        path = self.path_of(queue_index, "zkcoord-knock")
        yield Transaction([Create(path, b"", list(self.acl), 0), Delete(path, -1)])
        return None

    def make_parents(self) -> Requests[Event | None]:
        """
        After `ParentMissing`, have the directories created. Return `ParentsMade`, or the event for an error.

        `ParentsMade` makes the acquire call `create` again. So the first call only forgets that the directories exist,
        and their creates are then sent with the member's. Those creates report no errors, so later calls create the
        directories one by one.
        """
        if not self._has_missed_directory:
            self._has_missed_directory = True
            for path in self.directories:
                self.session.directories.forget(path)
            return ParentsMade()
        for queue_index, (directory, rule) in enumerate(self.spec.queues):
            data = None if rule.limit is None else encode_limit(rule.limit)
            error = yield from self._create_directory(self.directories[queue_index], data)
            if error is not None:
                return self.on_refused(directory, error)
        return ParentsMade()

    def _create_directory(self, path: str, data: bytes | None = None) -> Requests[Exception | None]:
        """
        Create a directory, and its parents if they are missing. Return the error; None if the directory now exists.

        With `data`, the directory is a persistent node.
        """
        session = self.session
        has_containers = self._uses_containers()
        while True:
            is_container = len(path) > len(session.chroot) and has_containers and data is None
            create, flags = (CreateContainer, CreateContainer.FLAGS) if is_container else (Create, 0)
            result, error = yield create(path, data or b"", list(self.acl), flags)
            if error is None and is_container:
                # The result of a container's create is its path and its stat.
                session.directories.record_container(path, result[1].czxid)
            elif error is None:
                session.directories.record_persistent(path)
            if isinstance(error, UnimplementedError) and has_containers:
                has_containers = False
            elif isinstance(error, NoNodeError) and parent(path) != "/":
                error = yield from self._create_directory(parent(path))
                if error is not None:
                    return error
            else:
                return (
                    None
                    if isinstance(error, NodeExistsError | None)
                    else with_denied_znode(error, parent(path), "CREATE")
                )

    def create_all(self, prefix: str, paths: list[str], creates: list[Create]) -> Requests[Event | None]:
        """
        Create a multi-lock's members in one transaction, and return `Created`, or the event for an error.

        All queues then have the multi-locks in the same order, so that multi-locks cannot deadlock. The stats
        are read afterwards, since kazoo cannot parse the reply of a Create2 in a transaction.
        """
        results, error = yield Transaction(creates)
        failure = transaction_error_of(results or ()) or error
        if failure is not None:
            if results:
                # This changes `failure` in place: a `NoAuthError` gets a message that names the directory's ACL.
                with_denied_znode(failure, self.directories[results.index(failure)], "CREATE")
            return self.on_create_failed(prefix, paths, failure)
        queues_and_paths = zip(self.spec.queues, results, strict=True)
        return Created(
            prefix,
            tuple([MemberNode(queue[0], str(path).rpartition("/")[2]) for queue, path in queues_and_paths]),
        )

    def record_limit(
        self, members: Sequence[MemberNode], prefix: str, queue_index: int, limit: int
    ) -> Requests[Event | None]:
        """
        Record a semaphore's limit in its directory, which exists but has no data. The first client to do so wins.

        The directory may be a container node, which the server deletes, with the limit, when it has been empty for a
        while. A client cannot find out which kind it is. Hence these steps:

        1. Read the directory. If it has data by now, or changes or vanishes during a later step, another client was
           faster: list the queue again.
        2. Replace the directory by a persistent node with the limit and the same ACL. That transaction must delete the
           own `members`, too. Return an empty list of children, so that the acquire starts again.
        3. If the directory has other members, its ACL is unknown, or the credentials do not suffice, write the limit
           into the existing directory instead, and list the queue again.

        After a new list was sent, the result is None. Other errors go to `on_refused`.
        """
        directory = self.spec.queues[queue_index][0]
        path = self.directories[queue_index]
        data_and_stat, error = yield GetData(path, None)
        # `decode_limit` returns None only for empty data.
        if data_and_stat is not None and decode_limit(data_and_stat[0]) is None:
            version = data_and_stat[1].version
            own_paths = [
                self.path_of(queue_index, node.name) for node in members if node.directory == directory
            ]
            acl, error = yield from self._acl_of(path, own_paths[0])
            results: list[Any] | None = None
            if acl is not None:
                deletes = [*(Delete(member, -1) for member in own_paths), Delete(path, version)]
                results, error = yield Transaction([*deletes, Create(path, encode_limit(limit), acl, 0)])
                if results and transaction_error_of(results) is None:
                    self.session.directories.record_persistent(path)
                    return ChildrenListed(prefix, queue_index, ())
                cause = transaction_error_of(results or ())
                if isinstance(cause, BadVersionError | NoNodeError):
                    error = cause
            if isinstance(error, NoAuthError | None):
                _, error = yield SetData(path, encode_limit(limit), version)
                error = error and with_denied_znode(error, path, "WRITE")
        if error is None or isinstance(error, BadVersionError | NoNodeError):
            self.session.send_requests(self.mailbox, self.list_queue(prefix, queue_index))
            return None
        return self.on_refused(directory, error)

    def _acl_of(self, path: str, member: str) -> Requests[tuple[list[ACL] | None, Exception | None]]:
        """
        Return the ACL with which to create a directory again, or None if that is unknown; and the error of a request.

        To a client without ADMIN, the server shows ``user:x`` in place of each password's hash, and no login
        matches that. This client's own ACL has the hashes. It is assumed to be the directory's if the server
        shows the same ACL for the own `member`, where it has also replaced the scheme ``auth``. A different
        password of the same user goes unnoticed.
        """
        directory_reply, error = yield GetACL(path)
        if directory_reply is None:
            return None, error
        directory_acl, _ = directory_reply
        if not any(entry.id.scheme == "digest" and entry.id.id.endswith(":x") for entry in directory_acl):
            return directory_acl, None
        member_reply, error = yield GetACL(member)
        if member_reply:
            member_acl, _ = member_reply
            if sorted(member_acl) == sorted(directory_acl):
                return list(self.acl), error
        return None, error


class _Listing:
    """Turns the replies to `QueueRequests.list_queue` into one event."""

    def __init__(self, queue_requests: QueueRequests, prefix: str, queue_index: int) -> None:
        self.directory, self.rule = queue_requests.spec.queues[queue_index]
        self._queue_requests = queue_requests
        self._prefix = prefix
        self._queue_index = queue_index
        self._connection_count = queue_requests.session.connection_count
        self._children: Sequence[str] | None = None

    def on_children(self, code: int, data: bytes, offset: int) -> m.Event | None:
        """
        Return `ChildrenListed` for the reply with the children, or the event for an error.

        Return None if the directory's data must be read first: for a semaphore's limit, or because a child
        has the name of a job's lock, so that the directory may be a job.
        """
        queue_requests = self._queue_requests
        path = queue_requests.directories[self._queue_index]
        session = queue_requests.session
        # The acquire has entered the directory here, so that other acquires share one request for its children while
        # this one is under way.
        session.state.directories_being_listed.pop(path, None)
        if self._connection_count != session.connection_count:
            return None
        if code == protocol.NO_NODE:
            return m.ChildrenListed(self._prefix, self._queue_index, None)
        if code:
            return queue_requests.on_refused(
                self.directory, with_denied_znode(EXCEPTIONS[code](), path, "READ")
            )
        self._children = protocol.unpack_children(data, offset)
        if not self.rule.weight:
            # A *job* runs a function once for all processes. Its lock is the child of this name.
            if JOB_LOCK_NAME not in self._children:
                return m.ChildrenListed(self._prefix, self._queue_index, self._children)
            session.send_requests(
                queue_requests.mailbox,
                [(protocol.GET_DATA, protocol.pack_read(path), self._on_job_data, None)],
            )
        return None

    def on_limit(self, code: int, data: bytes, offset: int) -> m.Event | None:
        """
        Return `ChildrenListed` with the limit from this reply; None if the read of the children has failed.

        An error of this read is handled like one of that read.
        """
        if self._children is None:
            return None
        if code:
            return self.on_children(code, data, offset)
        # The result is None if the directory has no data, and 0 if its data are not a limit.
        limit = decode_limit(protocol.unpack_node(data, offset)[0])
        if limit:
            self._queue_requests.session.limits.remember(self.directory, limit)
        # The second zxid is the mzxid, that of the last write to the directory's data.
        self._queue_requests.limit = limit, protocol.unpack_zxids(data, offset)[1]
        return m.ChildrenListed(self._prefix, self._queue_index, self._children, limit)

    def _on_job_data(self, code: int, data: bytes, offset: int) -> m.Event | None:
        """Stop the acquire if the directory's data show that it is a job; otherwise return `ChildrenListed`."""
        if code or self._connection_count != self._queue_requests.session.connection_count:
            return self.on_children(code, data, offset)
        if (json_object(protocol.unpack_node(data, offset)[0]) or {}).get("recipe") != JOB_RECIPE:
            return m.ChildrenListed(self._prefix, self._queue_index, self._children)
        directory = self.directory
        text = f"{directory} is a job, which this lock would not exclude: lock {directory}/{JOB_LOCK_NAME} instead"
        return self._queue_requests.on_refused(directory, ConfigError(text))

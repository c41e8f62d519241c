"""
The requests of one acquire about its directories and its own members, and the events that their replies mean.

Directories are container nodes, which the server deletes when they have been empty for a while. So locks that are used
only once leave nothing behind. On servers without them, they are persistent nodes. A missing chroot is also created, as
a persistent node, since it belongs to the application.

The creates of directories that may be missing travel in front of the member's create, which shows whether they worked.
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

#: Yields kazoo's request records one by one, and is sent the answer and the error of each, one of which is None.
type Requests[T] = Generator[Any, tuple[Any, Exception | None], T]

#: Ends the data of a semaphore's member that will tell of its grant; see `rules.relay`.
WILL_NOTIFY_SUFFIX = b',"tells":true}'

#: What a create in a transaction takes at most beside its `size_of`, data and ACL, with its share of the headers.
_FRAMING_BYTES = 16

_OVERLOADED = frozenset(error.code for error in OVERLOAD_ERRORS)

#: First and longest pause if the server is overloaded, in seconds. It doubles each time.
_FIRST_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 1.0


class QueueRequests:
    """
    The queues that one acquire joins. Only the thread or task of that acquire may use it.

    Attributes:
        acl: for members, and for directories that are created here.
        directories: the full path of each queue's directory on the server.
        names: path prefixes, without the sequence number, of members that may be on the server.
        watched: the callbacks for watch events, by path.
        data: those of its members.
        resumes_at: the end of a pause for an overloaded server.
        limit: a semaphore's limit at the last list, and the transaction that has written it.
        is_mirrored: whether it has asked `ZkSession.queue_caches` for a list.
        put_off: a list for which that needs the name of the new member.
    """

    uses_queue_cache = False
    deferred_list: m.ListChildren | None = None

    def __init__(self, session: ZkSession, attempt: BaseAcquire, acl: tuple[ACL, ...]) -> None:
        self.session = session
        self._attempt = weakref.ref(attempt)  # a cycle would leave each acquire to the garbage collector
        self.mailbox = attempt.mailbox
        self.spec = attempt.spec
        self.acl = acl
        self.directories: list[str] = [session.chroot + path for path, _ in attempt.spec.queues]
        self.member_prefixes: list[str] = []
        self.watch_callbacks: dict[str, WatchCallback] = {}
        self.data = b""
        self.resumes_at: float | None = None
        self.limit: tuple[int | None, int] = None, 0
        self._pause_s = _FIRST_PAUSE_S
        self._changed: WatchCallback | None = None
        self._has_missed = False  # whether a directory was missing in spite of the guess

    @property
    def acquire(self) -> BaseAcquire:
        """The acquire, which owns this object."""
        attempt = self._attempt()
        assert attempt is not None
        return attempt

    def path_of(self, place: int, name: str) -> str:
        """Return the full path of a member; with an empty name, that of the directory."""
        return f"{self.directories[place]}/{name}" if name else self.directories[place]

    # --- the acquire's own members

    def create(self, prefix: str, number: str, others: tuple[str, ...]) -> list[Request]:
        """Return the requests that create a member. For several places, send a transaction instead."""
        attempt = self.acquire
        bare = self.spec.identifier
        data = identity.encode(attempt.owner, self.spec.label) if bare is None else bare
        if self.spec.rule.weight and bare is None and any(one.perms & Permissions.WRITE for one in self.acl):
            data = data[:-1] + WILL_NOTIFY_SUFFIX
        self.data = data
        paths = [self.path_of(0, prefix)]
        if others:
            paths += [self.path_of(place, name) for place, name in enumerate(others, 1)]
            creates = [Create(path, data, list(self.acl), EPHEMERAL_SEQUENTIAL) for path in paths]
            try:
                self.session.budget.check_record(creates)
            except ConfigError as too_large:
                attempt.post(self.on_refused(self.spec.path, too_large))
                return []
        is_again = bool(self.member_prefixes)
        for (
            path
        ) in self.member_prefixes:  # of earlier tries: gone or being deleted, so they must not count twice
            self.session.state.pending_creates.pop(path, None)
        self.member_prefixes += (
            paths  # before the request is sent, so that an interrupted create is cleaned up
        )
        for path in paths:
            self.session.state.pending_creates[path] = attempt
        budget = self.session.budget
        size = size_of(paths, SEQUENCE_DIGITS)
        if is_again:  # a waiter keeps its room, for example in a new session
            budget.ledger.spend(size)
        elif error := budget.error_if_full(self.spec.path, size):
            if cause := explain_full_session(self.session.service):
                error.add_note(cause)
            attempt.post(self.not_created(prefix, paths, error))
            return []
        if others:
            # A transaction that is too large would leave containers without a first child, which are never removed.
            each = len(data) + len(protocol.pack_acl(self.acl)) + _FRAMING_BYTES
            if size + len(paths) * each < DEFAULT_MAX_REQUEST_BYTES and (guesses := self._guesses()):
                self.session.send_requests(self.mailbox, guesses)
            self.send(self.create_all(prefix, paths, creates))
            return []
        flags = protocol.EPHEMERAL if number else protocol.EPHEMERAL_SEQUENTIAL
        body = protocol.pack_create(paths[0] + number, data, protocol.pack_acl(self.acl), flags)
        operation = (
            protocol.CREATE if protocol.CREATE2 in self.session.operations.unsupported else protocol.CREATE2
        )
        create = self.session.probing_request(
            operation, body, partial(self._created, operation, prefix, paths)
        )
        if number or self.session.directories.is_in_use(self.directories[0], now()):
            return [create]
        return [*self._guesses(), create]

    def _created(
        self, operation: int, prefix: str, paths: list[str], code: int, data: bytes, at: int
    ) -> m.Event | None:
        has_stat = operation == protocol.CREATE2
        if code == protocol.UNIMPLEMENTED and operation in self.session.operations.unsupported:
            self.resumes_at = now()  # recover as after a lost connection, then with a plain create
            return None
        if code:
            return self.not_created(prefix, paths, EXCEPTIONS[code]())
        path, czxid, session = (
            protocol.unpack_created(data, at) if has_stat else (protocol.unpack_created_path(data, at), 0, 0)
        )
        return m.Created(prefix, (m.MemberNode(self.spec.path, path.rpartition("/")[2], czxid, session),))

    def not_created(self, prefix: str, paths: list[str], error: Exception) -> m.Event | None:
        """Return the event for a failed create of members with these paths."""
        if isinstance(error, (*NOT_APPLIED_ERRORS, SessionFullError)):  # there is nothing to clean up
            self.member_prefixes = [path for path in self.member_prefixes if path not in paths]
            for path in paths:
                self.session.state.pending_creates.pop(path, None)
        if isinstance(error, NoNodeError):
            return m.ParentMissing(prefix)
        return self.on_refused(self.spec.path, with_denied_znode(error, self.directories[0], "CREATE"))

    def on_own_stat(self, place: int, name: str, code: int, data: bytes, at: int) -> m.Event | None:
        directory = self.spec.queues[place][0]
        if code and code != protocol.NO_NODE:
            return self.on_refused(f"{directory}/{name}", EXCEPTIONS[code]())
        return m.OwnStatRead(
            place, name, None if code else m.MemberNode(directory, name, *protocol.unpack_stat(data, at))
        )

    # --- the directories

    def _uses_containers(self) -> bool:
        is_kazoos = self.spec.identifier is not None  # kazoo's locks fail if their directory vanishes
        return not is_kazoos and protocol.CREATE_CONTAINER not in self.session.operations.unsupported

    def _guesses(self) -> list[Request]:
        """Return the creates of the directories that may be missing."""
        session = self.session
        rule = self.spec.rule
        requests = []
        if rule.weight and rule.limit is None:
            return []  # a new semaphore needs a limit
        for directory in self.directories:
            for path, pause_s in session.directories.possibly_missing(directory, now()):
                data = encode_limit(rule.limit) if rule.limit and path == directory else b""
                operation = protocol.CREATE_CONTAINER
                flags = protocol.CONTAINER
                if data or not self._uses_containers():
                    operation = protocol.CREATE
                    flags = protocol.PERSISTENT
                body = protocol.pack_create(path, data, protocol.pack_acl(self.acl), flags)
                requests.append(
                    session.probing_request(operation, body, partial(self._guessed, path, flags, pause_s))
                )
        return requests

    def _guessed(self, path: str, flags: int, pause_s: float, code: int, data: bytes, at: int) -> None:
        if flags == protocol.PERSISTENT or code == protocol.NO_AUTH:  # another create would be of no use
            self.session.directories.record_survival(path, LASTING_S)
            if not code:
                self.session.directories.record_persistent(path)
        elif code == protocol.NODE_EXISTS:
            self.session.directories.record_survival(path, pause_s)
        elif not code:
            self.session.directories.record_container(path, protocol.unpack_created_zxid(data, at))

    def list_queue(self, prefix: str, place: int) -> list[Request]:
        """Return the requests for a place's children and, for a semaphore, its limit."""
        path = self.directories[place]
        listing = _Listing(self, prefix, place)
        requests: list[Request] = [(protocol.GET_CHILDREN, protocol.pack_read(path), listing.listed, None)]
        if listing.rule.weight:
            # The limit must be read after the list. The members ahead only become fewer, so a member that fits by that
            # list still fits. In the other order, a shrink in between would grant permits by the old limit.
            requests.append((protocol.GET_DATA, protocol.pack_read(path), listing.read_limit, None))
        return requests

    def list_again(self, prefix: str, is_watched: bool) -> Request:
        """Return the one request that lists a semaphore again. Its stat shows whether the limit is still the same."""
        path = self.directories[0]
        session = self.session
        connections = session.connection_count

        def listed(code: int, data: bytes, at: int) -> m.Event | None:
            if connections != session.connection_count or code == protocol.CONNECTION_LOSS:
                return None  # an `Connected` follows
            if code and code != protocol.NO_NODE:
                return self.on_refused(self.spec.path, EXCEPTIONS[code]())
            limit, written = self.limit
            if (
                not code
                and protocol.unpack_directory_stat(
                    data, protocol.stat_offset_after_children(data, at)
                ).data_zxid
                == written
            ):
                return m.ChildrenListed(prefix, 0, protocol.unpack_children(data, at), limit, is_watched)
            session.send_requests(self.mailbox, self.list_queue(prefix, 0))
            return None

        watch = None
        if is_watched:
            self._changed = self._changed or (lambda *_: m.ChildrenChanged())
            watch = children_key(path), self._changed
        return protocol.GET_CHILDREN2, protocol.pack_read(path, is_watched=is_watched), listed, watch

    def on_cached_list(self, listed: m.ChildrenListed, written: int, connections: int) -> m.Event | None:
        """Take a list from the session's copy, whose limit the transaction `written` has stored."""
        if connections != self.session.connection_count:
            return None  # an `Connected` follows
        if listed.limit:
            self.session.limits.remember(self.spec.path, listed.limit)
        self.limit = listed.limit, written
        return listed

    def notify_successor(self, name: str) -> Request:
        """Return the write that wakes the waiter behind, unless another client's write has done so."""
        return (
            protocol.SET_DATA,
            protocol.pack_set_data(self.path_of(0, name), self.data, 0),
            protocol.ignore_reply,
            None,
        )

    def on_synced(self, code: int, data: bytes, at: int) -> m.Event | None:
        """Pause if the server was overloaded: the list that follows may be outdated."""
        return self.on_refused(self.spec.path, EXCEPTIONS[code]()) if code in _OVERLOADED else None

    def on_refused(self, path: str, error: Exception) -> m.Event | None:
        """Return the event for an error: `Stop`, or None after a lost connection or when the server is overloaded."""
        if isinstance(error, NO_REPLY_ERRORS):
            return None
        if not isinstance(error, OVERLOAD_ERRORS):
            return m.Stop(m.Refused(path, error))
        if self.resumes_at is None:
            self.resumes_at = now() + self._pause_s
            self._pause_s = min(_LONGEST_PAUSE_S, 2 * self._pause_s)
        return None

    # --- rare requests, which use kazoo's records

    def send(self, requests: Requests[Event | None]) -> None:
        """Send the requests one after another, and post the event that they return to the acquire."""

        def go_on(*answer: Any) -> None:
            try:
                request = requests.send(answer) if answer else next(requests)
            except StopIteration as ended:
                self.acquire.post(ended.value)
            else:
                self.session.submit(self.mailbox, request, go_on)

        go_on()

    def withdraw(self, command: m.Withdraw) -> Requests[Event | None]:
        """Delete the members of a try if its blockers still exist."""
        checks = [CheckVersion(self.path_of(command.queue_index, name), -1) for name in command.blockers]
        deletes = [Delete(self.path_of(place, node.name), -1) for place, node in enumerate(command.nodes)]
        results, error = yield Transaction([*checks, *deletes])
        failure = transaction_error_of(results or ()) or error
        if failure is None or isinstance(failure, NoNodeError):
            return m.Withdrawn(command.prefix, failure is None)
        return self.on_refused(self.spec.path, failure)

    def trigger_watches(self, place: int) -> Requests[Event | None]:
        """Create and delete a child in one transaction, so that no list shows it."""
        path = self.path_of(place, "zkcoord-knock")
        yield Transaction([Create(path, b"", list(self.acl), 0), Delete(path, -1)])
        return None

    def make_parents(self) -> Requests[Event | None]:
        """Create the missing directories: at first with the next member; then one by one, to see errors."""
        if not self._has_missed:
            self._has_missed = True
            for path in self.directories:
                self.session.directories.forget(path)
            return ParentsMade()
        for place, (directory, rule) in enumerate(self.spec.queues):
            data = None if rule.limit is None else encode_limit(rule.limit)
            error = yield from self._make(self.directories[place], data)
            if error is not None:
                return self.on_refused(directory, error)
        return ParentsMade()

    def _make(self, path: str, data: bytes | None = None) -> Requests[Exception | None]:
        """
        Create a directory, and its parents if they are missing. With data, it is a persistent node. Return the error.
        """
        session = self.session
        has_containers = self._uses_containers()
        while True:
            is_container = len(path) > len(session.chroot) and has_containers and data is None
            create, flags = (CreateContainer, CreateContainer.FLAGS) if is_container else (Create, 0)
            made, error = yield create(path, data or b"", list(self.acl), flags)
            if error is None and is_container:
                session.directories.record_container(path, made[1].czxid)
            elif error is None:
                session.directories.record_persistent(path)
            if isinstance(error, UnimplementedError) and has_containers:
                has_containers = False
            elif isinstance(error, NoNodeError) and parent(path) != "/":
                error = yield from self._make(parent(path))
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
        Create the members of all places in one transaction. All queues then have the multi-locks in the same order,
        so that these cannot deadlock.

        The stats are read afterwards, since kazoo cannot parse the reply of a Create2 in a transaction.
        """
        results, error = yield Transaction(creates)
        failure = transaction_error_of(results or ()) or error
        if failure is not None:
            if results:
                with_denied_znode(failure, self.directories[results.index(failure)], "CREATE")
            return self.not_created(prefix, paths, failure)
        made = zip(self.spec.queues, results, strict=True)
        return Created(
            prefix, tuple([MemberNode(place[0], str(path).rpartition("/")[2]) for place, path in made])
        )

    def record_limit(
        self, members: Sequence[MemberNode], prefix: str, place: int, limit: int
    ) -> Requests[Event | None]:
        """
        Record a semaphore's limit in its directory, which exists but has no data. The first client to do so wins.

        The directory may be a container node, which the server deletes, with the limit, when it has been empty for a
        while. A client cannot find out which kind it is. So this replaces it by a persistent node, and deletes the own
        members in the same transaction. If the directory has other members, its ACL is unknown, or the credentials do
        not suffice, the limit is written into the existing directory.
        """
        directory = self.spec.queues[place][0]
        path = self.directories[place]
        found, error = yield GetData(path, None)
        if found is not None and decode_limit(found[0]) is None:
            version = found[1].version
            mine = [self.path_of(place, node.name) for node in members if node.directory == directory]
            acl, error = yield from self._acl_of(path, mine[0])
            results: list[Any] | None = None
            if acl is not None:
                deletes = [*(Delete(member, -1) for member in mine), Delete(path, version)]
                results, error = yield Transaction([*deletes, Create(path, encode_limit(limit), acl, 0)])
                if results and transaction_error_of(results) is None:
                    self.session.directories.record_persistent(path)
                    return ChildrenListed(
                        prefix, place, ()
                    )  # the own member is deleted: the acquire starts again
                cause = transaction_error_of(results or ())
                if isinstance(cause, BadVersionError | NoNodeError):
                    error = cause
            if isinstance(error, NoAuthError | None):
                _, error = yield SetData(path, encode_limit(limit), version)
                error = error and with_denied_znode(error, path, "WRITE")
        if error is None or isinstance(error, BadVersionError | NoNodeError):  # another client was faster
            self.session.send_requests(self.mailbox, self.list_queue(prefix, place))
            return None
        return self.on_refused(directory, error)

    def _acl_of(self, path: str, member: str) -> Requests[tuple[list[ACL] | None, Exception | None]]:
        """
        Return the ACL with which to create a directory again, or None if that is unknown; and the error of a request.

        To a client without ADMIN, the server shows ``user:x`` in place of each password's hash, and no login matches
        that. The own ACL has the hashes. It is taken for the directory's if the server shows the same for the own
        member, where it has also replaced the scheme ``auth``. A different password of the same user goes unnoticed.
        """
        shown, error = yield GetACL(path)
        if shown is None:
            return None, error
        if not any(one.id.scheme == "digest" and one.id.id.endswith(":x") for one in shown[0]):
            return shown[0], None
        own, error = yield GetACL(member)
        return list(self.acl) if own and sorted(own[0]) == sorted(shown[0]) else None, error


class _Listing:
    """Turns the replies to `QueueRequests.list_queue` into one event."""

    def __init__(self, places: QueueRequests, prefix: str, place: int) -> None:
        self.directory, self.rule = places.spec.queues[place]
        self._places = places
        self._prefix = prefix
        self._place = place
        self._connections = places.session.connection_count
        self._children: Sequence[str] | None = None

    def listed(self, code: int, data: bytes, at: int) -> m.Event | None:
        places = self._places
        path = places.directories[self._place]
        session = places.session
        session.state.directories_being_listed.pop(path, None)
        if self._connections != session.connection_count:
            return None  # an outdated answer; an `Connected` follows
        if code == protocol.NO_NODE:
            return m.ChildrenListed(self._prefix, self._place, None)
        if code:
            return places.on_refused(self.directory, with_denied_znode(EXCEPTIONS[code](), path, "READ"))
        self._children = protocol.unpack_children(data, at)
        if not self.rule.weight:
            if JOB_LOCK_NAME not in self._children:
                return m.ChildrenListed(self._prefix, self._place, self._children)
            session.send_requests(
                places.mailbox, [(protocol.GET_DATA, protocol.pack_read(path), self._read_job, None)]
            )
        return None

    def read_limit(self, code: int, data: bytes, at: int) -> m.Event | None:
        if self._children is None:
            return None
        if code:
            return self.listed(code, data, at)
        limit = decode_limit(protocol.unpack_node(data, at)[0])
        if limit:
            self._places.session.limits.remember(self.directory, limit)
        self._places.limit = limit, protocol.unpack_zxids(data, at)[1]
        return m.ChildrenListed(self._prefix, self._place, self._children, limit)

    def _read_job(self, code: int, data: bytes, at: int) -> m.Event | None:
        if code or self._connections != self._places.session.connection_count:
            return self.listed(code, data, at)
        if (json_object(protocol.unpack_node(data, at)[0]) or {}).get("recipe") != JOB_RECIPE:
            return m.ChildrenListed(self._prefix, self._place, self._children)
        directory = self.directory
        text = f"{directory} is a job, which this lock would not exclude: lock {directory}/{JOB_LOCK_NAME} instead"
        return self._places.on_refused(directory, ConfigError(text))

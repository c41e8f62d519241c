"""
Handlers for kazoo clients. A handler is kazoo's documented extension point for threads and sockets.

They differ from kazoo's own in these ways:

- kazoo waits up to the whole session timeout for each host that does not answer, so one dead server can cost the
  session. Here it is an eighth of that, less in a new client's first round, and more if the servers are slow to
  make a new session.
- kazoo looks up the host names of all servers at once, and may connect to the last one's address days later. It waits
  for DNS without a limit, and forgets an address when DNS fails. Here, `addresses` does the look-ups.
- kazoo creates an epoll object for each ``select``, which takes most of the time of a request.
- kazoo's results and queues use `threading.Condition`, whose methods are Python functions. If Ctrl-C interrupts one of
  them, its mutex can stay locked. kazoo's connection thread then waits for it forever, and so does every lock of the
  process. Here, results have a condition whose mutex is released by C code, and queues need none.
- At exit, kazoo waits for its callbacks before the session is closed, so a busy one keeps all locks. Here it does not.
"""

import atexit
import queue
import select
import ssl
import threading
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from kazoo.handlers.threading import KazooTimeoutError, SequentialThreadingHandler
from kazoo.handlers.utils import AsyncResult

from zkcoord import _platform
from zkcoord._runtime import clock, green, greenlets, process, signals
from zkcoord._runtime.log import get_logger
from zkcoord._runtime.mutex import BriefMutex
from zkcoord._stores.zookeeper.kazoo.addresses import AddressBook
from zkcoord._stores.zookeeper.kazoo.servers import ServerOrder
from zkcoord._stores.zookeeper.kazoo.tls import connect_encrypted

#: A socket with one of these events counts as ready: the next read or write raises the error.
_FAILURE_EVENTS = _platform.POLL_FAILED

#: How long a new client waits for one of several hosts to accept TCP, in seconds. It is short because the client's
#: first lock is waiting, perhaps with a short timeout. It applies to the *first round*: at most half of the addresses,
#: since no more can be dead in an ensemble that has a quorum.
_FIRST_ROUND_S = 0.5

log = get_logger("session")


class CallbackQueue(SimpleQueue[Any]):
    """The queue of one of kazoo's worker threads."""

    def task_done(self) -> None:
        """Do nothing: kazoo calls this, but never `join`."""


class _GreenCallbackQueue:
    """
    The queue of one of kazoo's worker threads under gevent.

    It wraps each callback, because kazoo's worker would swallow the exception of a signal handler.
    """

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.put = self._queue.put

    def get(self) -> Any:
        """Wait for the next callback, and return it wrapped in `_run`. kazoo's marker to stop is returned as it is."""
        call = clock.get_until(self._queue, None)
        return partial(self._run, call) if callable(call) else call

    def _run(self, call: Callable[[], object]) -> None:
        """Run a callback. Forward a signal handler's exception to the main greenlet, and raise any other."""
        try:
            call()
        except BaseException as error:
            if not signals.forward_to_main_greenlet(error):
                raise

    def task_done(self) -> None:
        """Do nothing."""


class _Condition(BriefMutex):  # type: ignore[misc, unused-ignore]
    """Like `threading.Condition`, as far as kazoo's results use it, but Ctrl-C cannot leave it locked."""

    def __init__(self) -> None:
        super().__init__()
        self._waiters: deque[SimpleQueue[None]] = deque()

    def wait(self, timeout: float | None = None) -> None:
        """Release the mutex, wait for `notify_all` or for `timeout` seconds, and acquire the mutex again."""
        waiter: SimpleQueue[None] = SimpleQueue()
        self._waiters.append(waiter)
        try:
            self.release()
            # `get_until` takes an item from the queue, or raises `Empty` at that time.
            clock.get_until(waiter, None if timeout is None else clock.now() + timeout)
        except Empty:
            pass
        finally:
            self.acquire()

    def notify_all(self) -> None:
        while self._waiters:
            self._waiters.popleft().put(None)


class QuickHandler(SequentialThreadingHandler):
    """
    kazoo's threading handler with a faster `select`, results that survive Ctrl-C, and quicker watchers for zkcoord.

    While zkcoord uses a client that the program has created, `session.borrowed` changes the class of its handler from
    kazoo's to this one. The class may be changed back during a call, after which ``super()`` would fail. So the methods
    name their classes explicitly.
    """

    def async_result(self) -> Any:
        """Return a new future for a request, whose condition Ctrl-C cannot leave locked."""
        return AsyncResult(self, _Condition, KazooTimeoutError)

    def dispatch_callback(self, callback: Any) -> None:
        """Call zkcoord's watchers directly, because they never block, and all others on kazoo's callback thread."""
        # zkcoord's watchers have the attribute `is_quick`.
        if not getattr(callback.func, "is_quick", False):
            SequentialThreadingHandler.dispatch_callback(self, callback)
            return
        try:
            callback.func(*callback.args)
        except Exception as error:
            # Under gevent, pass a signal handler's exception on to the program.
            signals.forward_to_main_greenlet(error)
            log.exception("watch.failed", watcher=repr(callback.func))

    def select(self, *args: Any, **kwargs: Any) -> Any:
        """
        Wait for sockets, with the arguments and result of `select.select`.

        Under gevent, a greenlet that a forked child has inherited is suspended here for good.
        """
        # This flag is set once zkcoord has adapted to gevent's patches.
        if not green.has_adopted_patches:
            return QuickHandler._select(self, *args, **kwargs)
        # Mark the calling greenlet as one of zkcoord's, so that it stops in a forked child. Doing so here also covers
        # the connection's thread of a client that the program has created.
        greenlets.mark_as_own()
        try:
            return QuickHandler._select(self, *args, **kwargs)
        finally:
            greenlets.stop_if_inherited()

    def _select(self, *args: Any, **kwargs: Any) -> Any:
        """
        Wait for sockets with `_poll` where possible, and else with kazoo's method. Buffered TLS data counts as
        readable.
        """
        if kwargs or not _platform.has_poll():
            if args and (decrypted := _with_buffered_tls_data(args[0])):
                return decrypted, [], []
            return SequentialThreadingHandler.select(self, *args, **kwargs)
        return _poll(*args)


def is_unmodified(handler: object) -> bool:
    """Whether a handler can become a `QuickHandler` without losing anything: its class is kazoo's, and not patched."""
    # A patch would have replaced `select` by a function whose globals are those of another module.
    defining_module = getattr(SequentialThreadingHandler.select, "__globals__", {}).get("__name__")
    return (
        type(handler) is SequentialThreadingHandler
        and defining_module == SequentialThreadingHandler.__module__
    )


class OwnedClientHandler(QuickHandler):
    """
    The handler of clients that zkcoord creates.

    Args:
        connect_timeout_s: timeout for connecting to one host, and for each reply while the session is being
            established.
        new_context: makes a TLS context for each connection, so that renewed certificates are used; None = no TLS.

    Attributes:
        addresses: resolves the servers' host names.
        servers: orders the servers, and adapts the timeouts.
        needs_session: returns whether the client is running and has no session. Only then may it wait for a reply for
            more than one `connect_timeout_s`.
    """

    queue_impl: Any = CallbackQueue

    def __init__(
        self, connect_timeout_s: float, new_context: Callable[[], ssl.SSLContext | None] | None = None
    ) -> None:
        # kazoo's class and this one may have been defined before gevent's patches, and then have a queue and a sleep
        # function that are not patched.
        if green.threads_are_greenlets():
            vars(self).update(queue_impl=_GreenCallbackQueue, sleep_func=clock.sleep)
        super().__init__()
        self.connect_timeout_s = connect_timeout_s
        self.addresses = AddressBook(connect_timeout_s)
        self.servers = ServerOrder()
        self.needs_session: Callable[[], bool] = lambda: False
        self._new_context = new_context
        self._is_connecting = False  # true from `create_connection` until the session is established
        self._host = ""  # the host name of the latest attempt
        self._address: object = None  # the IP address and port of the latest attempt

    def start(self) -> None:
        """Start kazoo's worker threads, but remove the exit hook that would wait for them."""
        super().start()
        atexit.unregister(self.stop)

    def spawn(self, func: Callable[..., object], *args: Any, **kwargs: Any) -> threading.Thread:
        """Run a function on a new daemon thread, and return it. Under gevent, its mark stops it in a forked child."""
        thread = process.mark_as_own(threading.Thread(target=func, args=args, kwargs=kwargs, daemon=True))
        thread.start()
        return thread

    def stop(self) -> None:
        if not process.is_exiting():  # else the threads end with the process
            super().stop()

    def create_connection(self, *args: Any, **kwargs: Any) -> Any:
        """
        Connect to the host's current address, with this handler's timeout, which is shorter than kazoo's.

        kazoo calls this at the start of each attempt. `begin_attempt` counts the attempt, and returns whether it is in
        the first round. Only the wait for TCP is shorter then, and not that for the TLS handshake.
        """
        self._is_connecting = True
        timeout_s = min(kwargs.get("timeout") or self.connect_timeout_s, self.connect_timeout_s)
        tcp_s = min(timeout_s, _FIRST_ROUND_S) if self.servers.begin_attempt() else timeout_s
        if "address" in kwargs:  # not for `KazooClient.command`, which knows no host name
            self._host = kwargs["hostname"]
            self._address = self.addresses.current_address(self._host, kwargs["address"])
            kwargs["address"] = self._address
        try:
            if self._new_context is not None and kwargs.get("use_ssl"):
                address = args[0] if args else kwargs["address"]
                return connect_encrypted(self._new_context, address, self._host, timeout_s, tcp_s=tcp_s)
            return super().create_connection(*args, **kwargs | {"timeout": tcp_s})
        finally:
            # Under gevent, a greenlet that a forked child has inherited is suspended here for good.
            greenlets.stop_if_inherited()

    def select(self, *args: Any, **kwargs: Any) -> Any:
        """
        Wait for sockets, as `select.select` does, but with this handler's timeout until the session is established.

        kazoo's positional arguments are the readers, the writers, the error sockets and the timeout. If no socket is
        ready while it connects, it tries the next server.

        A new session is a write, which a slow disk delays on all servers, and each retry adds another write. So
        `servers` counts the requests for a new session that get no reply. Once a majority has been too slow, its
        `timeout_multiplier` is above 1, and such a request gets that many timeouts. A client that only resumes its
        session gets one.
        """
        # Once the session is established, kazoo waits on two sockets: for replies, and for new requests.
        if len(args[0]) > 1:
            self._is_connecting = False
        # Without a fourth argument, there is no timeout to shorten.
        if not self._is_connecting or len(args) != 4:
            return super().select(*args, **kwargs)
        # Wait in parts, so that a client that is stopped meanwhile does not wait for all of them.
        for _ in range(self.servers.timeout_multiplier):
            ready = super().select(*args[:3], min(args[3], self.connect_timeout_s), **kwargs)
            if not self.needs_session() or any(ready):
                return ready
        self.servers.record_no_reply(self._address)
        return ready


def _with_buffered_tls_data(readers: Sequence[Any]) -> list[Any]:
    """Return the sockets with data that the TLS layer has already received, and that the system no longer sees."""
    return [sock for sock in readers if isinstance(sock, ssl.SSLSocket) and sock.pending()]


def _poll(
    readers: Sequence[Any], writers: Sequence[Any], _errors: Sequence[Any], timeout_s: float | None = None
) -> tuple[list[Any], list[Any], list[Any]]:
    """
    Return the readable sockets, the writable sockets and an empty list, as a `select.select` that uses ``poll``.

    Buffered TLS data counts as readable. kazoo calls this several times for each request, with one or two sockets, so
    keep it cheap.
    """
    poller = select.poll()
    sockets = {}
    readable = []
    writable = []
    for sock in (*readers, *writers):
        descriptor = sock.fileno()
        if descriptor < 0:
            raise OSError("socket is closed")
        sockets[descriptor] = sock
        mask = select.POLLOUT if sock in writers else 0
        if sock in readers:
            mask |= select.POLLIN
            if isinstance(sock, ssl.SSLSocket) and sock.pending():
                readable = _with_buffered_tls_data(readers)
                timeout_s = 0
        poller.register(descriptor, mask)
    for descriptor, events in poller.poll(None if timeout_s is None else max(0, timeout_s * 1000)):
        sock = sockets[descriptor]
        if sock in readers and events & (select.POLLIN | _FAILURE_EVENTS) and sock not in readable:
            readable.append(sock)
        if sock in writers and events & (select.POLLOUT | _FAILURE_EVENTS):
            writable.append(sock)
    return readable, writable, []

"""
Runs users' callbacks on daemon threads of their own, so that a callback that blocks cannot stop heartbeats.

A logging handler can block, too. So the threads that keep locks alive hand their log records to a thread that
does nothing else (`log_later`).

No signal handler can run between adjacent lines that end in ``# |``, so they take effect together or not at all.
"""

import logging
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from zkcoord._runtime import clock, process, signals
from zkcoord._runtime.log import EventLog, get_logger
from zkcoord._runtime.mutex import BriefMutex

log = get_logger("callbacks")

#: Seconds after which an idle thread ends.
_IDLE_S = 5.0

#: The maximum number of log records that wait for a logging handler that blocks. Later records are dropped.
_MAX_RECORDS = 10_000


class CallbackExecutor:
    """
    An executor that starts a new thread if all others are busy, up to `max_threads`, which may change. Thread-safe.
    """

    def __init__(self, name: str, max_threads: int = 100) -> None:
        self._name = name
        self.max_threads = max_threads
        # None in the queue wakes an idle thread, so that it ends.
        self._queue: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        # This lock is reentrant, which `_work` needs. Under gevent, it only suits a block that never waits.
        self._lock = BriefMutex()
        self._thread_numbers = count(1)
        self._thread_count = 0
        self._unfinished_count = 0  # callbacks that are queued or running
        self._is_closed = False

    def run(self, callback: Callable[[], object]) -> bool:
        """
        Run `callback` on another thread. Callbacks start in order.

        Returns False if no thread will run it, because there is none and the process is exiting.

        Raises:
            RuntimeError: the system has no thread left. `start_thread_if_needed` runs the callback later.
        """
        with self._lock:
            self._unfinished_count += 1
            self._queue.put(callback)
        return self.start_thread_if_needed()

    def start_thread_if_needed(self) -> bool:
        """
        Start a thread if callbacks wait for one, and the limit allows it. Return whether the executor has a thread.

        Raises:
            RuntimeError: the system has no thread left.
        """
        is_counted = False
        is_started = False
        try:
            with self._lock:
                if self._thread_count >= min(self._unfinished_count, self.max_threads):
                    return self._thread_count > 0
                self._thread_count += 1  # |
                is_counted = True  # |
            # Release the lock first: `start` waits for the new thread, on which a finalizer may call `run`.
            name = f"{self._name}-callback-{next(self._thread_numbers)}"
            # `process.start` returns False if the process is exiting. Under gevent, a signal handler can raise in the
            # new thread; `run_restarting` then passes the exception to the main greenlet, and calls `_work` again.
            is_started = process.start(
                threading.Thread(target=signals.run_restarting, args=(self._work,), name=name, daemon=True)
            )
        finally:
            if is_counted and not is_started:
                self._decrement_thread_count()
        return is_started or self._thread_count > 0

    def _decrement_thread_count(self) -> None:
        """Subtract a thread that ends, or has failed to start, from the number of threads."""
        with self._lock:
            self._thread_count = max(0, self._thread_count - 1)

    @property
    def is_busy(self) -> bool:
        """Whether a callback is queued or running."""
        return self._unfinished_count > 0

    @property
    def queued_count(self) -> int:
        """How many callbacks have not started yet."""
        return self._queue.qsize()

    def close(self) -> None:
        """From now on, end each thread as soon as it has nothing to do. Does not wait for that."""
        with self._lock:
            self._is_closed = True
            for _ in range(self._thread_count):
                self._queue.put(None)

    def _work(self) -> None:
        """Run queued callbacks and log their errors, until this thread has been idle for too long."""
        while True:
            try:
                callback = clock.get_until(self._queue, clock.now() + (0.0 if self._is_closed else _IDLE_S))
            except queue.Empty:
                callback = None
            if callback is None:  # idle for too long, or woken by `close`
                with self._lock:
                    # Stay if the other threads are too few for the unfinished callbacks.
                    if self._unfinished_count >= self._thread_count and not self._queue.empty():
                        continue  # a callback was queued just now
                    # This thread was not counted if Ctrl-C has interrupted its start.
                    self._decrement_thread_count()
                return
            try:
                callback()
            # Also SystemExit: if this thread ended, later callbacks might never run.
            except BaseException as error:
                # Under gevent, the error may be a signal handler's. It then goes to the main greenlet, not to the log.
                if not signals.forward_to_main_greenlet(error):
                    with suppress(BaseException):  # from a logging handler
                        log.exception("callback.failed", callback=repr(callback))
            del callback  # do not keep its objects alive while this thread waits
            with self._lock:
                self._unfinished_count -= 1


class RecordWriter(CallbackExecutor):
    """Writes log records in order on one thread, for callers that must not wait. It lasts as long as the process."""

    def __init__(self, name: str) -> None:
        super().__init__(name, 1)
        # A forked child starts afresh, since the thread is the parent's.
        process.on_fork_in_child(partial(CallbackExecutor.__init__, self, name, 1))

    def write(self, write: Callable[[], object]) -> None:
        """Queue `write`, a function that writes one record. Drop it if too many records are waiting."""
        if self._unfinished_count >= _MAX_RECORDS:
            return
        with suppress(RuntimeError):  # the system has no thread left: the next record tries again
            if not self.run(write):  # the process is exiting
                write()

    def wait(self, timeout_s: float) -> None:
        """Wait until the records are written, for at most `timeout_s`."""
        written: queue.SimpleQueue[None] = queue.SimpleQueue()
        with suppress(queue.Empty, RuntimeError):  # RuntimeError: the system has no thread left
            # The only thread works in order, so this marker runs after all records that are queued now.
            if self.is_busy and self.run(partial(written.put, None)):
                clock.get_until(written, clock.now() + timeout_s)


def log_later(log: EventLog, event: str, level: int = logging.WARNING, **fields: Any) -> None:
    """Log an event on another thread, so that the caller does not wait for a logging handler."""
    if level >= log.logger.getEffectiveLevel():
        write_later(partial(log.log, level, event, **fields))


def write_later(write: Callable[[], object]) -> None:
    """Run `write` on the logging thread: a thread that keeps locks alive must not wait for a logging handler."""
    _records.write(write)


def wait_logged(timeout_s: float) -> None:
    """Wait until the records of `write_later` are written, for at most `timeout_s`."""
    _records.wait(timeout_s)


_records = RecordWriter("zkcoord-log")

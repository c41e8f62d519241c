"""A wait for a queue ends in time, however little is left of it, and whatever signals arrive."""

import signal
import sys
import threading
import time
from collections.abc import Iterator
from queue import Empty, SimpleQueue

import pytest

from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord._runtime import clock

NEEDS_SIGNALS = pytest.mark.skipif(
    not hasattr(signal, "pthread_kill"), reason="signals interrupt nothing there"
)

#: The signal arrives within this time, and is dealt with after it.
WAIT_S, SOON_S, LATE_S = 0.2, 0.05, 0.4


@pytest.fixture
def queue() -> Iterator[SimpleQueue[str]]:
    """An empty queue; whoever waits there for ever is woken."""
    queue: SimpleQueue[str] = SimpleQueue()
    rescue = threading.Timer(PATIENCE_S, queue.put, ["it waited for ever"])
    rescue.start()
    yield queue
    rescue.cancel()


def test_time_that_is_nearly_up(queue: SimpleQueue[str]) -> None:
    """Python's own `get` waits for ever in one of some thousands of these."""
    late = 0
    for number in range(20_000):
        queue.put("mail")
        assert "mail" == clock.get_until(queue, clock.now() + WAIT_S)
        try:
            clock.get_until(queue, clock.now() + (1e-9 if number % 100 else 5e-6))
        except Empty:
            late += 1
    assert late == 20_000


class Sleeps(SimpleQueue[str]):
    """An empty queue that notes for how long each `get` would sleep, and gets a message in the third."""

    def __init__(self) -> None:
        self.seconds: list[float] = []

    def get(self, block: bool = True, timeout: float | None = None) -> str:
        assert timeout is not None
        self.seconds.append(timeout)
        if len(self.seconds) < 3:
            raise Empty
        return "mail"


def test_the_main_thread_sleeps_for_a_moment_at_a_time() -> None:
    """A signal that comes just before the sleep is only seen when it ends."""
    for until in (None, clock.now() + 60.0):
        queue = Sleeps()
        assert "mail" == clock.get_until(queue, until)
        assert max(queue.seconds) <= clock.SIGNAL_POLL_S


def test_other_threads_which_get_no_signals_sleep_on() -> None:
    queue = Sleeps()
    assert "mail" == in_thread(clock.get_until, queue, clock.now() + 60.0).result(PATIENCE_S)
    assert min(queue.seconds) > 50.0


@NEEDS_SIGNALS
def test_main_thread_whose_handler_takes_longer(queue: SimpleQueue[str]) -> None:
    handled: list[int] = []
    before = signal.signal(signal.SIGALRM, lambda number, _: (handled.append(number), time.sleep(LATE_S)))
    try:
        signal.setitimer(signal.ITIMER_REAL, SOON_S)
        with pytest.raises(Empty):
            clock.get_until(queue, clock.now() + WAIT_S)
        assert handled == [signal.SIGALRM]
    finally:
        signal.signal(signal.SIGALRM, before)
    assert set() == signal.pthread_sigmask(signal.SIG_BLOCK, ())


@pytest.mark.slow
@NEEDS_SIGNALS
def test_other_thread_that_goes_on_late(queue: SimpleQueue[str]) -> None:
    idents: SimpleQueue[int] = SimpleQueue()

    def wait() -> None:
        idents.put(threading.get_ident())
        with pytest.raises(Empty):
            clock.get_until(queue, clock.now() + WAIT_S)

    before = signal.signal(signal.SIGALRM, lambda *_: None)
    interval_s = sys.getswitchinterval()
    try:
        waiting = in_thread(wait)
        ident = idents.get()
        time.sleep(SOON_S)
        sys.setswitchinterval(2 * LATE_S)  # no other thread runs meanwhile
        signal.pthread_kill(ident, signal.SIGALRM)
        until = time.monotonic() + LATE_S
        while time.monotonic() < until:
            pass
        sys.setswitchinterval(interval_s)
        waiting.result(2 * PATIENCE_S)
    finally:
        sys.setswitchinterval(interval_s)
        signal.signal(signal.SIGALRM, before)

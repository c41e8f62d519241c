"""`OrderNumbers` that are raised, or that Ctrl-C interrupts."""

import signal

from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord.recipes import OrderNumbers


def test_a_series_can_be_raised_but_not_lowered(coordinator, path):
    numbers = OrderNumbers(path, client=coordinator, block=10)
    assert 1 == numbers.next()
    numbers.raise_to(500)
    assert 500 == numbers.next()
    numbers.raise_to(5)
    assert 510 == OrderNumbers(path, client=coordinator).next()


def test_ctrl_c_does_not_keep_other_threads_from_numbers() -> None:
    numbers = OrderNumbers("/orders")
    numbers._numbers = iter(range(2**62))
    before = signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        for strike in range(400):
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.0002 + strike * 1e-6)
                while True:
                    numbers.next()
            except KeyboardInterrupt:
                pass
    finally:
        signal.signal(signal.SIGALRM, before)
    assert in_thread(numbers.next).result(PATIENCE_S) > 0

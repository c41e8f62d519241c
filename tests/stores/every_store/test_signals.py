"""What a signal handler raises during a request reaches the program, such as Celery's soft time limit."""

import signal
import sys
from contextlib import suppress

import pytest

from tests.support.waiting import PATIENCE_S
from zkcoord import RedisLock, SqlLock
from zkcoord._stores.leases.pool import OperationPool

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="requests never run in the caller's thread")


class TimeLimitError(Exception):
    pass


class Handler:
    def __init__(self, error):
        self.error = error

    def __call__(self, *_):
        raise self.error


@pytest.fixture
def lock(url, path, monkeypatch):
    """A lock with an open connection, whose requests run in this thread however busy the machine is."""
    monkeypatch.setattr("zkcoord._stores.leases.pool._INLINE_TIMEOUT_S", PATIENCE_S)
    lock = (RedisLock if url.startswith("redis") else SqlLock)(path, timeout=PATIENCE_S)
    lock.acquire().release()
    if not lock._renewer().pool._can_run_inline:
        pytest.skip("requests to a Redis Cluster never run in the caller's thread")
    return lock


@pytest.fixture
def handle():
    before = signal.getsignal(signal.SIGUSR1)
    yield lambda handler: signal.signal(signal.SIGUSR1, handler)
    signal.signal(signal.SIGUSR1, before)


@pytest.fixture
def after_next_step(monkeypatch):
    """``after_next_step(action)`` calls the action at the end of the next step that runs in this thread."""
    actions, run_here = [], OperationPool._run_inline

    def patched(pool, step, *more):
        def longer_step(connection):
            answer = step(connection)
            if actions:
                actions.pop()()
            return answer

        return run_here(pool, longer_step, *more)

    monkeypatch.setattr(OperationPool, "_run_inline", patched)
    return actions.append


def send_signal():
    signal.raise_signal(signal.SIGUSR1)


def send_signal_within_driver():
    try:
        send_signal()
    except OSError:
        raise RuntimeError("the driver's own error") from None


@pytest.mark.parametrize("kind", [TimeLimitError, TimeoutError])
@pytest.mark.parametrize("send", [send_signal, send_signal_within_driver])
@pytest.mark.parametrize("during", ["acquire", "release"])
def test_the_exception_arrives_and_the_lock_is_freed(lock, handle, after_next_step, kind, send, during):
    error = kind("time is up")
    handle(Handler(error))
    call = lock.acquire if during == "acquire" else lock.acquire().release

    after_next_step(send)
    with pytest.raises(kind) as raised:
        call()

    assert raised.value is error
    lock.acquire().release()


def test_a_failed_request_in_the_cleanup_is_repeated_as_always(lock, handle, after_next_step):
    def break_connection():
        raise ConnectionResetError

    handle(Handler(TimeLimitError()))
    grants = []
    with suppress(TimeLimitError):
        try:
            send_signal()
        finally:
            after_next_step(break_connection)
            grants.append(lock.acquire())

    assert 1 == len(grants)
    grants[0].release()

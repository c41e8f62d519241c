"""Listening to the socket again ignores that the connection has ended, but not what a signal handler raises."""

import signal
import sys
import threading
from types import SimpleNamespace

import pytest

from zkcoord._stores.zookeeper.session.reader import OwnedSession

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only epoll silences a socket")


def listen(modify):
    reader = SimpleNamespace(_is_silenced=True, _reading=threading.Lock(), is_starved=False, _fd=0)
    reader._active_epoll = SimpleNamespace(modify=modify)
    OwnedSession._listen(reader)


@pytest.mark.parametrize("kind", [TimeoutError, ValueError])
def test_only_the_exception_of_a_handler_is_raised(kind):
    def fail(*_):
        raise kind

    listen(fail)
    before = signal.signal(signal.SIGUSR1, fail)
    try:
        with pytest.raises(kind):
            listen(lambda *_: signal.raise_signal(signal.SIGUSR1))
    finally:
        signal.signal(signal.SIGUSR1, before)

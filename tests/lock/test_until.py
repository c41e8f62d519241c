"""What ``until=`` sends to a lock's acquire. No server."""

import threading
from queue import SimpleQueue
from types import SimpleNamespace

from tests.support.waiting import wait_until
from zkcoord._core.messages import Stop
from zkcoord._lock.until import Until, _Watcher


def test_acquire_gets_one_stop_and_no_wake_up():
    """A second `Stop` would end a lease's wait for its removal, and a wake-up would cost it a request."""
    posted = []
    received = []
    acquire = SimpleNamespace(mailbox=SimpleQueue(), post=posted.append)

    def wait_for_mail():
        while True:
            received.append((yield None, 1))

    until = Until(threading.Event(), "/a")
    steps = until.watch(acquire, wait_for_mail())
    next(steps)
    until.event.set()
    for _ in range(3):
        until.wake()
        assert (None, 1) == steps.send(acquire.mailbox.get())
        steps.send("reply")
    until.leave()

    assert ([Stop], ["reply"] * 3) == ([type(event) for event in posted], received)


def test_watcher_drops_a_call_whose_leave_was_interrupted():
    until = Until(threading.Event(), "/a")
    watcher = _Watcher().join(until)

    until.is_finished = True

    wait_until(lambda: watcher.has_ended)

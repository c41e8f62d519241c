"""A session and a clock for holds that have no server."""

from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.virtual_time.clock import FakeClock
from zkcoord._core.deadline import Proof, SessionDeadline
from zkcoord._core.messages import Acquired, MemberNode
from zkcoord._lock.hold import Hold
from zkcoord._runtime.callbacks import CallbackExecutor
from zkcoord._stores.zookeeper.session.service import ServiceThread

START = 1000.0


class Session:
    """As much of a session as a hold needs. Its service thread is the test."""

    chroot, is_connected, min_grant_s, on_loss = "", True, 1.25, None

    def __init__(self) -> None:
        self.session_deadline = SessionDeadline(10.0)
        self.session_deadline.connected(START)
        self.session_deadline.answered(START, START, Proof.LED)
        self.service = self
        self.inbox: SimpleQueue[Any] = SimpleQueue()
        self.callbacks = CallbackExecutor("test")
        self.ends: list[Hold] = []

    def hold(self, max_hold_s: float | None = None, max_check_interval_s: float | None = None) -> Hold:
        """Make a hold."""
        session: Any = self
        return Hold(
            session,
            self.session_deadline,
            (),
            Acquired((MemberNode("/a", "x-lock-0000000001", 17, 7),), 0),
            max_hold_s,
            None,
            max_check_interval_s=max_check_interval_s,
        )

    def explain_stall(self, hold):
        return ""

    def is_confirmed(self, hold: Hold) -> bool:
        """Do as the service thread."""
        return ServiceThread.is_confirmed(SimpleNamespace(_session=self), hold)

    def on_hold_ended(self, hold: Hold) -> None:
        """Do as the service thread."""
        self.ends.append(hold)
        hold.notify_ended()

    def serve(self) -> None:
        """Work off what is in the mailbox."""
        while not self.inbox.empty():
            function, *arguments = self.inbox.get()
            function(*arguments)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    clock = FakeClock(START)
    monkeypatch.setattr("zkcoord._lock.hold.now", clock)
    monkeypatch.setattr("zkcoord._stores.zookeeper.session.service.now", clock)
    return clock


@pytest.fixture
def session(clock: FakeClock) -> Session:
    return Session()

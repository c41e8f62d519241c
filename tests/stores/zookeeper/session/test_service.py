"""What the service thread sends: heartbeats, deletes and the time of a grant."""

import threading
from collections.abc import Callable
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.virtual_time.clock import FakeClock
from zkcoord._core.deadline import SessionDeadline
from zkcoord._lock.acquire import OwnerTable
from zkcoord._runtime import process
from zkcoord._stores.zookeeper.session import protocol
from zkcoord._stores.zookeeper.session.clean_up import MemberCleaner
from zkcoord._stores.zookeeper.session.service import ServiceThread

START = 1000.0
LEASE = SessionDeadline(10.0)
OFTEN_S, SELDOM_S = LEASE.heartbeat_s, LEASE.idle_heartbeat_s


class Session(SimpleNamespace):
    """As much of a session as heartbeats need."""

    def __init__(self, **tables: dict[Any, Any]) -> None:
        super().__init__(**{"holds": {}, "acquires": {}, "owners": OwnerTable()} | tables)
        self.inbox: SimpleQueue[Any] = SimpleQueue()
        self.asked: list[Any] = []
        self.session_deadline = SessionDeadline(10.0)
        self.session_deadline.connected(START)
        self.pending_deletes: dict[str, None] = {}
        self.connection_count, self.last_received_at = 0, START
        self.chroot, self.observer, self.min_grant_s, self.is_connected = "", None, 1.25, True

    def send_requests(self, mailbox: object, requests: list[Any]) -> None:
        """Note the requests."""
        self.asked += requests


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    clock = FakeClock(START)
    monkeypatch.setattr("zkcoord._stores.zookeeper.session.service.now", clock)
    return clock


@pytest.mark.parametrize(
    ("tables", "every_s", "operation"),
    [
        ({}, SELDOM_S, protocol.SYNC),
        ({"holds": {"/a": SimpleNamespace(loss=lambda: None)}}, OFTEN_S, protocol.MULTI),
        ({"acquires": {"one": None}}, OFTEN_S, protocol.MULTI),
    ],
    ids=["idle", "holding", "waiting"],
)
def test_heartbeats_go_on_and_are_as_frequent_as_the_session_is_used(
    clock: FakeClock, tables: dict[str, Any], every_s: float, operation: int
) -> None:
    session: Any = Session(**tables)
    service = ServiceThread(session, session, "test", lambda: None)

    for number in range(1, 4):
        assert clock.now + every_s == service._send_heartbeat_if_due(clock.now)
        assert number == len(session.asked)
        sent, _, answered, _ = session.asked[-1]
        assert operation == sent or number > 1  # the first write may prove enough for a while
        answered(protocol.NO_NODE, b"", 0)
        assert clock.now + every_s == service._send_heartbeat_if_due(clock.now)
        clock.now += every_s


def test_a_heartbeat_proves_the_session_only_for_when_it_was_sent(clock: FakeClock) -> None:
    """The server counts the session's time from its arrival there. The answer may take long."""
    session: Any = Session(holds={"/a": SimpleNamespace(loss=lambda: None)})
    ServiceThread(session, session, "test", lambda: None)._send_heartbeat_if_due(START)
    clock.now += 2.0
    session.asked[0][2](protocol.NO_NODE, b"", 0)

    assert START == session.session_deadline.led


def test_an_answered_create_shows_that_the_server_admits_the_client(clock):
    session = Session()
    service = ServiceThread(session, session, "test", lambda: None)

    service.count_write((session.connection_count, session.session_deadline, START), SimpleQueue(), None)

    assert service.admission.was_admitted


def test_the_thread_starts_after_ctrl_c_in_an_earlier_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """It was taken for running, so there were no heartbeats, and later acquires waited in vain."""
    started: list[threading.Thread] = []

    def interrupted(thread: threading.Thread) -> None:
        raise KeyboardInterrupt

    session: Any = Session()
    service = ServiceThread(session, session, "test", lambda: None)
    monkeypatch.setattr(process, "start", interrupted)
    with pytest.raises(KeyboardInterrupt):
        service.ensure_running()
    monkeypatch.setattr(process, "start", started.append)
    service.ensure_running()
    service.ensure_running()

    assert 1 == len(started)


def test_ctrl_c_in_a_start_leads_to_no_second_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first one had been started, but had not run yet. The thread's state needs no lock as there is only one."""
    started: list[threading.Thread] = []

    def interrupted(thread: threading.Thread) -> None:
        started.append(thread)
        raise KeyboardInterrupt

    runs: list[threading.Thread] = []
    session: Any = Session(detach=lambda: runs.append(threading.current_thread()))
    service = ServiceThread(session, session, "test", lambda: None)
    service.end(False)
    monkeypatch.setattr(process, "start", interrupted)
    with pytest.raises(KeyboardInterrupt):
        service.ensure_running()
    monkeypatch.setattr(process, "start", started.append)
    service.ensure_running()
    for thread in started:
        thread.start()
        thread.join()

    assert started[1:] == runs


@pytest.mark.parametrize("what", ["answer", "connection"])
def test_what_comes_too_late_revives_no_lost_grant(clock: FakeClock, what: str) -> None:
    """Its owner may have been told already that it is lost."""
    deadlines: list[float] = []
    session: Any = Session()
    session.holds["/a"] = SimpleNamespace(loss=lambda: deadlines.append(session.session_deadline.deadline))
    service = ServiceThread(session, session, "test", lambda: None)
    service._send_heartbeat_if_due(START)
    answered: Callable[[int, bytes, int], None] = session.asked[0][2]
    before = session.session_deadline.deadline

    clock.now = START + 11.0
    answered(protocol.NO_NODE, b"", 0) if what == "answer" else service.on_new_connection(clock.now, 10.0)

    assert [before] == deadlines


def test_a_member_is_searched_for_behind_all_that_was_committed() -> None:
    """Else a server that is behind would not show it, and it would stay. A member with a known name is only deleted."""
    session: Any = Session()
    clean_up = MemberCleaner(session, lambda *_: None)

    clean_up.discard("/a/lock-0000000001", True)
    clean_up.send_deletes()
    clean_up.discard("/a/lock-", False)
    clean_up.send_deletes()

    assert [protocol.DELETE, protocol.MULTI, protocol.GET_CHILDREN] == [
        operation for operation, *_ in session.asked
    ]


def test_a_delete_without_an_answer_is_sent_again() -> None:
    session: Any = Session()
    clean_up = MemberCleaner(session, lambda *_: None)

    clean_up.discard("/a/lock-0000000001", True)
    for number in range(1, 3):
        clean_up.send_deletes()
        assert number == len(session.asked)
        session.asked[-1][2](protocol.CONNECTION_LOSS, b"", 0)


def test_the_time_of_a_grant_overwrites_no_request_for_the_lock() -> None:
    session: Any = Session()
    hold: Any = SimpleNamespace(
        is_released_or_lost=False, pending_stamp=(b'{"v":1}', "2026-01-01"), members=("/a/lock-0000000001",)
    )

    ServiceThread(session, session, "test", lambda: None)._write_held_since(hold, START)

    [(operation, body, *_)] = session.asked
    version = body[-4:]  # only the znode as it was created
    assert (protocol.SET_DATA, bytes(4)) == (operation, version)


def test_unused_session_is_proven_soon_and_then_left_alone(clock: FakeClock) -> None:
    """On a borrowed client that held no lock, there were 20 heartbeats a second for ever."""
    session: Any = Session()
    session.session_deadline = SessionDeadline(10.0)
    session.session_deadline.connected(None)  # the connect request was not seen
    service = ServiceThread(session, session, "test", lambda: None)

    while clock.now < START + 4 * SELDOM_S and len(session.asked) < 20:
        sent = len(session.asked)
        service._send_heartbeat_if_due(clock.now)
        for _, _, answered, _ in session.asked[sent:]:
            answered(0 if session.asked[-1][0] == protocol.SYNC else protocol.NO_NODE, b"", 0)
        clock.now = max(clock.now + 0.01, service._send_heartbeat_if_due(clock.now))

    assert not session.session_deadline.unproven_s
    assert len(session.asked) < 10


def test_no_heartbeat_comes_before_the_connection_is_known(clock: FakeClock) -> None:
    """It was a write for each connection, since nothing was proven yet."""
    session: Any = Session()
    service = ServiceThread(session, session, "test", lambda: None)

    session.connection_count = 1
    service._send_heartbeat_if_due(START)
    assert [] == session.asked

    service.on_new_connection(START, 10.0)
    service._send_heartbeat_if_due(START)
    assert [protocol.SYNC] == [operation for operation, *_ in session.asked]

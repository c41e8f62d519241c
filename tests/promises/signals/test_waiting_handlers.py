"""A signal handler that waits for another thread, as a graceful shutdown does, keeps nobody from the connection."""

import importlib
import signal
import sys
import threading

import pytest

from tests.support.faults.proxy import FaultProxy, Op
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import Coordinator, ZkLock
from zkcoord._stores.zookeeper.session import encrypted, reader
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.timing


@pytest.fixture
def door():
    with EmbeddedServer(tick_time=0.25) as server, FaultProxy("127.0.0.1", server.port) as door:
        yield door


@pytest.fixture
def client(door, transport):
    with Coordinator(door.hosts, session_timeout=4.0, tick_time=0.25, **transport) as client:
        use(client, "/main")
        yield client


def use(client, path):
    with ZkLock(path, client=client, timeout=PATIENCE_S) as grant:
        return grant.token


@pytest.mark.parametrize("reconnects", [False, True])
def test_other_threads_go_on_wherever_a_handler_waits(client, door, reconnects, transport):
    """A profile function runs where a signal handler can: when a function begins, and when C code has returned."""
    tokens = {}

    def handler(frame, event, _):
        place = frame.f_code.co_name, frame.f_lasti
        is_new = frame.f_code.co_filename in (reader.__file__, encrypted.__file__) and place not in tokens
        if event in ("call", "c_return") and is_new and len(tokens) == known:
            if reconnects:
                door.drop_connections()
            tokens[place] = in_thread(use, client, "/worker").result()

    def is_missed():
        """`_read` is only reached if a reply comes within milliseconds, which a busy machine makes rare."""
        return not {"_append_requests", "_flush", "_read_for", *(() if transport else ["_read"])} <= {
            name for name, _ in tokens
        }

    in_vain = 0
    while in_vain < (500 if is_missed() else 20):
        known = len(tokens)
        sys.setprofile(handler)
        try:
            use(client, "/main")
        finally:
            sys.setprofile(None)
        in_vain += known == len(tokens)

    assert not is_missed(), list(tokens)
    assert sorted(set(tokens.values())) == list(tokens.values())


@pytest.mark.parametrize("is_borrowed", [False, True])
def test_no_part_of_a_lock_keeps_other_threads_out_while_a_handler_waits(
    client, door, make_client, is_borrowed
):
    importlib.import_module("sqlalchemy.orm")  # an acquire then checks its hooks
    client = make_client(hosts=door.hosts) if is_borrowed else client
    use(client, "/main")
    seen = set()

    def handler(frame, event, _):
        module = frame.f_globals["__name__"]
        place = module, frame.f_code.co_name, frame.f_lineno
        is_above_the_connection = module.startswith(
            ("zkcoord._lock", "zkcoord._stores.zookeeper.locks", "zkcoord._stores.zookeeper.coordinator")
        )
        if event in ("call", "c_return") and is_above_the_connection and place not in seen:
            seen.add(place)
            in_thread(use, client, "/worker").result()

    sys.setprofile(handler)
    try:
        with ZkLock("/main", client=client):
            pass
    finally:
        sys.setprofile(None)
    assert {"peer_markers", "of" if is_borrowed else "__exit__"} <= {name for _, name, _ in seen}


def test_heartbeats_go_on_while_a_handler_interrupts_the_wait_for_a_reply(door, monkeypatch, transport):
    monkeypatch.setattr(reader, "READ_S", 0.9)  # so that the signal arrives within the system call
    seen = []

    def handler(*_):
        reply.release()
        deadline = client._session.session_deadline.deadline
        wait_until(lambda: client._session.session_deadline.deadline > deadline + 0.5)
        seen.append(held.loss_reason)

    def send():
        assert reply.wait()
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        client = Coordinator(door.hosts, session_timeout=5.0, tick_time=0.25, **transport)
        with client, ZkLock("/held", client=client) as held:
            reply = door.hold_reply(Op.CREATE2)
            sending = in_thread(send)
            use(client, "/main")
            sending.result()
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert [None] == seen

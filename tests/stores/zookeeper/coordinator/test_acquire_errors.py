"""A server that turns a client away is no outage. ``real_refusals.py`` has the same on real servers."""

import asyncio
import socketserver
import struct
import threading
import time
from contextlib import contextmanager, suppress

import pytest
from kazoo.client import KazooClient
from kazoo.security import OPEN_ACL_UNSAFE

from tests.support.faults.proxy import FaultProxy, Op
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AsyncZkLock, Coordinator, ZkLock
from zkcoord._stores.zookeeper.kazoo import admission
from zkcoord._stores.zookeeper.session import owned
from zkcoord.cli.app import run
from zkcoord.errors import LoginRefusedError, explain
from zkcoord.recipes import (
    Barrier,
    Counter,
    DoubleBarrier,
    Group,
    LeaderElection,
    Partitioner,
    RunOnce,
    WorkQueue,
    once,
)
from zkcoord.server import EmbeddedServer
from zkcoord.server.transport import Transport


@pytest.fixture(params=["own loop", "kazoo's loop"])
def loop(request, monkeypatch):
    if request.param != "own loop":
        monkeypatch.setattr(owned, "is_supported", lambda: False)
        monkeypatch.setattr(owned, "warn_slower", lambda: None)


@contextmanager
def answering(code, timeout_ms=10_000):
    """A server that grants a session, answers the first request with this error, and closes the connection."""

    class Once(socketserver.StreamRequestHandler):
        def frame(self):
            return self.rfile.read(int.from_bytes(self.rfile.read(4)))

        def handle(self):
            with suppress(OSError):
                self.frame()
                self.wfile.write(struct.pack(">iiiqi16s?", 37, 0, timeout_ms, 7, 16, b"", False))
                xid = self.frame()[:4]
                if code:
                    self.wfile.write(struct.pack(">i4sqi", 16, xid, 0, code))
                self.connection.shutdown(1)
                self.rfile.read()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Once) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


WAITS = {
    "lock": lambda client: ZkLock("/a", client=client).acquire(),
    "task": lambda client: asyncio.run(AsyncZkLock("/a", client=client).acquire()),
    "counter": lambda client: Counter("/a", client=client).add(1, timeout=None),
    "barrier": lambda client: Barrier("/a", client=client).wait(timeout=None),
    "queue": lambda client: WorkQueue("/a", client=client).claim(),
    "meeting": lambda client: DoubleBarrier("/a", 2, client=client).enter(),
    "group": lambda client: Group("/a", client=client).join("me", timeout=None),
    "shards": lambda client: Partitioner("/a", 2, client=client).run(print),
    "job": lambda client: RunOnce("/a", client=client, timeout=None).run(print, slot="a"),
    "once": lambda client: once("/a", slot="a", client=client)(print)(),
    "election": lambda client: LeaderElection("/a", client=client).run(print),
}


@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)
@pytest.mark.parametrize(
    ("code", "auth", "words"),
    [
        (-124, [], "requires a login, by SASL"),
        (-115, [("app", "example")], "scheme"),
        (-124, [("sasl", "app:example")], "password is wrong"),
    ],
)
def test_a_refused_login_ends_a_wait_without_a_limit(loop, wait, code, auth, words):
    wanted = pytest.raises(LoginRefusedError, match=words)
    with answering(code) as hosts, Coordinator(hosts, auth=auth) as client, wanted as caught:
        in_thread(wait, client).result(PATIENCE_S)
    assert "quorum" not in explain(caught.value)


@pytest.mark.parametrize("code", [-115, -124])
def test_a_refused_sasl_password_names_the_setting_that_turns_passwords_off(code):
    wanted = pytest.raises(LoginRefusedError, match=r"-Dzookeeper\.fips-mode=false")
    with answering(code) as hosts, Coordinator(hosts, auth=[("sasl", "app:example")]) as client, wanted:
        client.connect(PATIENCE_S)


def test_a_server_without_sasl_is_not_asked_for_ever(loop):
    wanted = pytest.raises(LoginRefusedError, match="does not offer SASL")
    with (
        EmbeddedServer() as server,
        Coordinator(server.hosts, auth=[("sasl", "app:example")]) as client,
        wanted,
    ):
        client.connect(PATIENCE_S)


def test_a_borrowed_client_is_told_of_a_required_login():
    with answering(-124) as hosts:
        client = KazooClient(hosts)
        client.start(PATIENCE_S)
        try:
            with Coordinator(kazoo=client) as coordinator, pytest.raises(LoginRefusedError):
                in_thread(WAITS["lock"], coordinator).result(PATIENCE_S)
        finally:
            client.stop()
            client.close()


@pytest.mark.system
@pytest.mark.parametrize("auth", ["", "--auth app:example"])
@pytest.mark.parametrize(
    "command",
    ["locks", "jobs", "tree", "run --slot day /a -- true", "elect /a -- true", "exporter --port 0", "doctor"],
)
def test_a_refused_login_ends_a_command(command, auth, capsys):
    with answering(-115 if auth else -124) as hosts:
        code = run(f"--hosts {hosts} --timeout 1h {auth} {command}".split())
    assert (69 if command == "doctor" else 64) == code
    assert "credentials" in "".join(capsys.readouterr())


@pytest.mark.system
@pytest.mark.parametrize("words", ["--wait 0", "--wait 0.1"])
def test_wait_bounds_the_wait_for_a_server(words, monkeypatch):
    monkeypatch.setattr("zkcoord.cli.run.loop._MIN_CONNECT_TIMEOUT_S", 0.1)
    with EmbeddedServer() as server, server.faults.refuse():
        assert 69 == run(f"--hosts {server.hosts} --timeout 1h run {words} /a -- true".split())


def test_one_server_that_refuses_does_not_end_the_wait(loop):
    with answering(-115) as hosts, EmbeddedServer() as server:
        client = Coordinator(f"{hosts},{server.hosts}", auth=[("digest", "app:example")], acl=OPEN_ACL_UNSAFE)
        with client:
            client.client.randomize_hosts = False
            assert ZkLock("/a", client=client).acquire(timeout=PATIENCE_S).release()


def test_a_client_that_was_let_in_waits_for_the_refusal_to_end(loop, caplog):
    with EmbeddedServer() as server, Coordinator(server.hosts) as client:
        lock = ZkLock("/a", client=client)
        lock.acquire().release()
        wait_until(lambda: client.admission.was_admitted)
        client.client.auth_data.add(("unknown", "example"))
        with server.faults.cut_before(count=1):
            waiter = in_thread(lambda: lock.acquire().release())
            wait_until(lambda: "session.refused" in caplog.text)
        client.client.auth_data.clear()
        assert waiter.result(PATIENCE_S)


def test_a_server_that_closes_new_connections_has_its_likely_causes_named(loop):
    with EmbeddedServer() as server, server.faults.refuse(), Coordinator(server.hosts) as client:
        client.session()
        wait_until(lambda: client.admission.refusal)
        assert "maxClientCnxns" in explain(client.error_for())


@pytest.mark.parametrize(
    "answer", [(0,), (-6,), (-112,), (-118,), (-124,), (0, 0)], ids="none -6 -112 -118 -124 expired".split()
)
def test_pauses_grow_whatever_the_server_answers(loop, answer, monkeypatch):
    monkeypatch.setattr(admission, "_BRIEF_CONNECTION_S", PATIENCE_S)
    pauses = []
    with answering(*answer) as hosts, Coordinator(hosts) as client:
        client.client._stopped.wait = pauses.append
        client.session()
        wait_until(lambda: len(pauses) >= 5)
    assert sorted(pauses[:5]) == pauses[:5]
    assert pauses[4] > 0.25


FAULTS = {
    "answers are dropped": lambda proxy: proxy.black_hole(to_server=False),
    "each request ends the connection": lambda proxy: [
        proxy.cut_before(opcode, 10**6) for opcode in (Op.SYNC, Op.MULTI, Op.EXISTS, Op.GET_DATA, Op.DELETE)
    ],
    "the login fails": lambda proxy: proxy.cut_before(Op.AUTH, 10**6),
}


@contextmanager
def connected(kind, hosts, timeout_s):
    auth = [("digest", "user:password")]
    if kind == "own":
        with Coordinator(hosts, session_timeout=timeout_s, auth=auth, acl=OPEN_ACL_UNSAFE) as coordinator:
            yield coordinator
        return
    client = KazooClient(
        hosts, timeout_s, auth_data=auth, connection_retry={"max_tries": -1, "max_delay": 0.1}
    )
    client.start(PATIENCE_S)
    try:
        with Coordinator(kazoo=client, acl=OPEN_ACL_UNSAFE) as coordinator:
            yield coordinator
    finally:
        client.stop()
        client.close()


@pytest.mark.timing
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("kind", ["own", "borrowed"])
def test_a_client_that_cannot_work_lets_its_session_expire(kind, fault, caplog):
    with (
        EmbeddedServer(tick_time=0.1) as server,
        FaultProxy("127.0.0.1", server.port) as proxy,
        connected(kind, proxy.hosts, 1.5) as broken,
        Coordinator(server.hosts) as healthy,
    ):
        grant = ZkLock("/a", client=broken, owner="other").acquire(timeout=PATIENCE_S)
        FAULTS[fault](proxy)
        proxy.drop_connections()

        with ZkLock("/a", client=healthy, timeout=PATIENCE_S):
            assert grant.lost
        wait_until(lambda: "session.abandoned" in caplog.text)

        proxy.clear()
        proxy.restore()
        with ZkLock("/a", client=broken, timeout=PATIENCE_S) as again:
            assert again.token > grant.token


@pytest.mark.timing
def test_a_session_is_resumed_after_an_outage_in_which_nothing_has_renewed_it(tmp_path, monkeypatch):
    def forget_slowly(transport, link, forget=Transport._close_link):
        forget(transport, link)
        time.sleep(0.3)  # the client tries to reconnect while the server is still stopping

    with (
        EmbeddedServer(tick_time=0.1, data=tmp_path) as server,
        connected("own", server.hosts, 1.5) as one,
    ):
        client = one.connect(PATIENCE_S)
        client.create("/mine", ephemeral=True)
        before = one.session_id
        wait_until(lambda: one.admission.was_admitted)  # by a heartbeat; requests through kazoo do not count
        with monkeypatch.context() as patch:
            patch.setattr(Transport, "_close_link", forget_slowly)
            server.stop()
        time.sleep(2.0)
        server.start()

        assert before == one.connect(PATIENCE_S).exists("/mine").ephemeralOwner == one.session_id


@pytest.mark.timing
@pytest.mark.parametrize("kind", ["own", "borrowed"])
def test_a_session_is_resumed_after_a_restart_in_which_the_dying_server_has_accepted_more(kind):
    with (
        EmbeddedServer(tick_time=0.1) as server,
        FaultProxy("127.0.0.1", server.port) as proxy,
        connected(kind, proxy.hosts, 2.0) as one,
    ):
        client = one.connect(PATIENCE_S)
        client.create("/mine", ephemeral=True)
        before, accepted = one.session_id, proxy.accepted
        wait_until(lambda: one.admission.was_admitted)
        server.stop()
        wait_until(lambda: proxy.accepted > accepted)
        proxy.cut()
        time.sleep(2.5)
        server.start()
        proxy.restore()

        assert before == one.connect(PATIENCE_S).exists("/mine").ephemeralOwner == one.session_id

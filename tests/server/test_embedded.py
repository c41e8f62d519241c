"""`EmbeddedServer` from outside: start, stop, restart, expiry, addresses, the async form, limits."""

import asyncio
import errno
import os
import signal
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient

from tests.support.servers.tls import CERTIFICATE, KEY
from tests.support.servers.zk_raw import ClosedError, RawClient, create, digest_auth, path_watch, stat_of
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConfigError
from zkcoord.server import EmbeddedServer, transport
from zkcoord.server import records as r
from zkcoord.server.codes import Code, Op


def test_context_manager_serves_and_ends_its_thread() -> None:
    before = set(threading.enumerate())  # other tests may have servers of their own
    with EmbeddedServer() as server:
        assert server.hosts == f"127.0.0.1:{server.port}"
        with RawClient(server.hosts) as client:
            assert Code.OK == client.call(Op.EXISTS, path_watch("/")).error
        assert ["embedded-zookeeper"] == [thread.name for thread in set(threading.enumerate()) - before]

    assert set() == set(threading.enumerate()) - before
    with pytest.raises(OSError):
        socket.create_connection(("127.0.0.1", server.port), 1)


def test_restart_keeps_port_nodes_and_sessions() -> None:
    with EmbeddedServer() as server:
        port = server.port
        client = RawClient(server.hosts)
        client.call(Op.CREATE, create("/e", b"x", 1))
        server.stop()
        assert client.is_closed_by_server()
        server.start()
        assert port == server.port
        with RawClient(server.hosts, client.response.session_id, client.response.password) as again:
            assert client.response.session_id == again.response.session_id
            assert b"x" == again.call(Op.GET_DATA, path_watch("/e")).record.data
        client.close()


def test_stop_and_start_may_be_called_twice() -> None:
    server = EmbeddedServer()
    server.stop()
    assert server.start() is server.start()
    server.stop()
    server.stop()


def test_expire_ends_a_session_at_once() -> None:
    with EmbeddedServer() as server, RawClient(server.hosts) as client:
        client.call(Op.CREATE, create("/e", b"", 1))

        assert (client.response.session_id,) == server.sessions()
        assert server.expire(client.response.session_id)
        assert client.is_closed_by_server()
        assert () == server.sessions()
        assert not server.expire(client.response.session_id)


def test_sessions_outlive_a_standstill_of_the_server() -> None:
    with EmbeddedServer() as server, RawClient(server.hosts) as client:
        client.close()  # as clients do that get no answer
        server._clock_offset += 60  # its clock runs on while it is paused
        server.sessions()
        assert (client.response.session_id,) == server.sessions()


def test_a_clock_that_is_set_shows_in_new_znodes_and_ends_no_session(monkeypatch: pytest.MonkeyPatch) -> None:
    with EmbeddedServer() as server, RawClient(server.hosts) as client:
        for name, hours in (("/a", 0), ("/b", 5), ("/c", -5)):
            set_to = time.time() + hours * 3600
            monkeypatch.setattr(transport, "wall_time", lambda set_to=set_to: set_to)
            client.call(Op.CREATE, create(name))
            assert set_to == pytest.approx(stat_of(client, name).ctime_ms / 1000, abs=10)
            monkeypatch.undo()


def test_not_running_is_said() -> None:
    server = EmbeddedServer()
    with pytest.raises(RuntimeError, match="start"):
        server.expire(1)
    with pytest.raises(RuntimeError, match="start"):
        _ = server.hosts


def test_async_form_does_not_block_the_loop() -> None:
    async def use() -> bytes:
        async with EmbeddedServer() as server:
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            writer.write(b"ruok")
            answer = await reader.read()
            writer.close()
            await writer.wait_closed()
            return answer

    assert b"imok" == asyncio.run(use())


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "example.org", ""])
def test_address_that_others_can_reach_is_refused(host: str) -> None:
    with pytest.raises(ConfigError, match="insecure=True"):
        EmbeddedServer(host=host)


def test_address_that_others_can_reach_is_warned_of() -> None:
    with pytest.warns(RuntimeWarning, match="can change everything"):
        EmbeddedServer(host="192.0.2.1", insecure=True)


@pytest.mark.filterwarnings("ignore:.*can change everything:RuntimeWarning")
def test_clients_keep_their_address_where_ipv6_is_served_too() -> None:
    try:
        server = EmbeddedServer(host="::", insecure=True).start()
    except OSError as error:
        pytest.skip(f"no IPv6: {error}")
    with server, RawClient(f"127.0.0.1:{server.port}") as client:
        assert "127.0.0.1" == client.call(Op.WHO_AM_I).record.clients[0].user


@pytest.mark.parametrize(
    "wrong",
    [
        {"port": -1},
        {"port": 65536},
        {"port": "2181"},
        {"tick_time": 0.0},
        {"tick_time": float("inf")},
        {"container_check_interval": 0.0},
        {"min_session_timeout": float("nan")},
        {"min_session_timeout": 60.0},  # the longest is 10 s
        {"max_session_timeout": 0.0},  # every session would expire at once
        {"max_frame_bytes": 1},
        {"tls": ssl.create_default_context()},  # for clients: no connection would succeed
        {"data": ""},
    ],
)
def test_senseless_arguments_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        EmbeddedServer(**wrong)  # type: ignore[arg-type]


def test_it_says_what_it_is_for() -> None:
    assert "for development and tests; in memory" in repr(EmbeddedServer())


def test_taken_port_is_an_error() -> None:
    with EmbeddedServer() as server, pytest.raises(OSError, match="in use"):
        EmbeddedServer(server.port).start()


def test_frame_limit_can_be_set_and_is_told(caplog: pytest.LogCaptureFixture) -> None:
    with EmbeddedServer(max_frame_bytes=2048) as server, RawClient(server.hosts) as client:
        client.call(Op.CREATE, create("/a"))
        assert Code.OK == client.call(Op.SET_DATA, r.SetDataRequest("/a", bytes(2000), -1)).error
        with pytest.raises(ClosedError):
            client.call(Op.SET_DATA, r.SetDataRequest("/a", bytes(2048), -1))
    assert "127.0.0.1 sent a request of 2070 bytes, which is too long" in caplog.text


def test_ttl_nodes_can_be_off() -> None:
    with EmbeddedServer(has_ttl_nodes=False) as server, RawClient(server.hosts) as client:
        request = r.CreateTTLRequest("/a", b"", create("/a").acl, 5, 1000)
        assert Code.UNIMPLEMENTED == client.call(Op.CREATE_TTL, request).error


@pytest.fixture
def _many_files() -> Iterator[None]:
    """Both ends of each connection are in this process, and a shell often allows 1,024 files."""
    resource = pytest.importorskip("resource")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 4096)), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.slow
@pytest.mark.usefixtures("_many_files")
def test_five_hundred_idle_sessions() -> None:
    with EmbeddedServer(tick_time=2.0) as server:
        clients = [RawClient(server.hosts, timeout_ms=40_000) for _ in range(500)]

        assert 500 == len(server.sessions())
        assert all(client.call(Op.PING).error == Code.OK for client in clients)
        for client in clients:
            client.close()


@pytest.mark.system
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_holds_no_connection_open() -> None:
    with EmbeddedServer() as server, RawClient(server.hosts) as client:
        release_out, release_in = os.pipe()
        child = os.fork()
        if child == 0:
            try:
                server.expire(1)
            except RuntimeError:  # it says that it does not run here
                os.read(release_out, 1)
                os._exit(0)
            os._exit(1)
        server.stop()
        assert client.is_closed_by_server()  # although the child still lives
        os.write(release_in, b"!")
        assert 0 == os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        os.close(release_out)
        os.close(release_in)


def test_a_client_that_has_gone_raises_no_sigpipe() -> None:
    """Programs that may be piped into `head` let it end them: a test run was over without a word."""
    signals: list[int] = []
    before = signal.signal(signal.SIGPIPE, lambda number, _: signals.append(number))
    try:
        with EmbeddedServer() as server, RawClient(server.hosts) as other:
            client = RawClient(server.hosts)
            for path in ("/a", "/b"):
                client.call(Op.EXISTS, path_watch(path, watch=True))
            with server.faults.delay(60.0, session=client.response.session_id) as fault:
                client.send(Op.PING)
                wait_until(lambda: fault.hits)  # from now on, the server does not read, but sends events
                client.close()
                for path in ("/a", "/b"):
                    other.call(Op.CREATE, create(path))
                    other.call(Op.PING)
    finally:
        signal.signal(signal.SIGPIPE, before)
    assert [] == signals


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    folder = tmp_path_factory.mktemp("tls")
    (folder / "crt.pem").write_text(CERTIFICATE)
    (folder / "key.pem").write_text(KEY)
    return folder / "crt.pem", folder / "key.pem"


def test_tls_lets_in_who_has_a_certificate(certificates: tuple[Path, Path]) -> None:
    certfile, keyfile = certificates
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certfile, keyfile)
    context.load_verify_locations(certfile)
    context.verify_mode = ssl.CERT_REQUIRED
    with EmbeddedServer(host="0.0.0.0", tls=context) as server:
        tls = {"use_ssl": True, "ca": str(certfile)}
        client = KazooClient(server.hosts, **tls, certfile=str(certfile), keyfile=str(keyfile))
        client.start(PATIENCE_S)
        client.create("/big", bytes(900_000))
        assert bytes(900_000) == client.get("/big")[0]

        stranger = ssl.create_default_context(cafile=str(certfile))
        stranger.check_hostname = False
        assert b"imok" not in ask(server.port, stranger)
        assert b"imok" not in ask(server.port)
        stranger.load_cert_chain(certfile, keyfile)
        assert b"imok" == ask(server.port, stranger)

        assert client.exists("/big")
        client.stop()
        client.close()


def ask(port: int, context: ssl.SSLContext | None = None) -> bytes:
    """Ask ``ruok``; returns what came back, if anything did."""
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as sock:
        try:
            with context.wrap_socket(sock) if context else sock as connection:
                connection.sendall(b"ruok" * 3)  # at least the length of a TLS header
                return connection.recv(100)
        except OSError:
            return b""


def test_tls_without_client_certificates_is_no_door(certificates: tuple[Path, Path]) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificates)
    with pytest.raises(ConfigError, match="client certificates"):
        EmbeddedServer(host="0.0.0.0", tls=context)


def test_connections_are_limited_and_who_asks_for_nothing_goes_first(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with EmbeddedServer(max_connections=3) as server:
        clients = [RawClient(server.hosts) for _ in range(2)]
        idle = socket.create_connection(("127.0.0.1", server.port), PATIENCE_S)
        server.sessions()
        clients.append(RawClient(server.hosts))
        assert b"" == idle.recv(1)
        for _ in range(3):  # as clients do that are refused
            with pytest.raises((ClosedError, OSError)):
                RawClient(server.hosts)
        for client in clients:
            assert Code.OK == client.call(Op.PING).error
            client.close()
        idle.close()
    assert 1 == caplog.text.count("there are already 3 connections")


def test_without_descriptors_connections_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[float] = []
    accept = transport.accept

    def accept_later(*args: Any) -> Any:
        tried.append(time.monotonic())
        if len(tried) == 1:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return accept(*args)

    monkeypatch.setattr(transport, "accept", accept_later)
    monkeypatch.setattr(transport, "ACCEPT_RETRY_S", 0.2)
    with EmbeddedServer() as server, RawClient(server.hosts):
        assert tried[1] - tried[0] > 0.1  # and did not spin until then


def test_own_ids_in_an_acl_are_limited() -> None:
    with EmbeddedServer() as server, RawClient(server.hosts) as client:
        for number in range(6):
            client.call(Op.AUTH, digest_auth(f"{number}{'x' * 5000}:password"), xid=-4)
        own = [r.ACL(perms, r.Id("auth", str(name))) for perms in range(1, 32) for name in range(20)]
        assert Code.INVALID_ACL == client.call(Op.CREATE, create("/many", acl=tuple(own))).error
        assert Code.OK == client.call(Op.CREATE, create("/one", acl=tuple(own[:1]))).error


def test_memory_for_znodes_is_limited(caplog: pytest.LogCaptureFixture) -> None:
    with EmbeddedServer(max_data_bytes=100_000) as server, RawClient(server.hosts) as client:
        made = 0
        while Code.OK == (error := client.call(Op.CREATE, create(f"/n{made}", bytes(10_000))).error):
            made += 1
        assert Code.SYSTEM_ERROR == error
        assert 9 <= made <= 11
        assert Code.OK == client.call(Op.GET_DATA, path_watch("/n0")).error
        for number in range(2):
            assert Code.OK == client.call(Op.DELETE, r.PathVersionRequest(f"/n{number}", -1)).error
        assert Code.OK == client.call(Op.CREATE, create("/again")).error
    assert 1 == caplog.text.count("creates and changes are refused")

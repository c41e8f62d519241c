"""Locks, other requests and the command line over TLS with client certificates, on our server and a real one."""

import asyncio
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import OPEN_ACL_UNSAFE

from tests.support.checks.section import Section
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.servers.tls import CERTIFICATE, KEY
from tests.support.servers.zookeeper import NoZooKeeperError, ZooKeeperServer, free_port, is_real_required
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AsyncZkLock, ConnectionLostError, Coordinator, ZkLock
from zkcoord._stores.zookeeper.kazoo.addresses import AddressBook
from zkcoord.cli.app import run
from zkcoord.cli.commands.serve import server_tls
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.liveness import send_four_letter_word
from zkcoord.cli.common.options import CliSettings
from zkcoord.server import EmbeddedServer
from zkcoord.testing import expire

pytestmark = [pytest.mark.system, pytest.mark.servers("real"), pytest.mark.timeout(180)]

#: A busy machine may take longer than the default over megabytes; requests of a lost connection fail.
SESSION_S = 60.0

#: kazoo leaves a socket whose handshake has failed to the garbage collector.
leaves_sockets = pytest.mark.filterwarnings(
    "ignore:.*SSLSocket.*:pytest.PytestUnraisableExceptionWarning",
    "ignore:unclosed.*SSLSocket:ResourceWarning",
)


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The certificate, which is its own authority, and its key."""
    directory = tmp_path_factory.mktemp("tls")
    for name, text in (("both", KEY + CERTIFICATE), ("certificate", CERTIFICATE), ("key", KEY)):
        (directory / f"{name}.pem").write_text(text)
    return {name: str(directory / f"{name}.pem") for name in ("both", "certificate", "key")}


@pytest.fixture(scope="module", params=["zkcoord serve", "real"])
def secure(files: dict[str, str], request: pytest.FixtureRequest) -> Iterator[str]:
    """A server that wants certificates on one of its ports, and that port."""
    if request.param == "zkcoord serve":
        tls = server_tls(files["certificate"], files["key"], files["certificate"])
        with EmbeddedServer(tls=tls, max_session_timeout=SESSION_S) as ours:
            yield f"localhost:{ours.port}"
        return
    port = free_port()
    server = ZooKeeperServer(
        config={
            "maxSessionTimeout": str(int(SESSION_S * 1000)),
            "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
            "secureClientPort": str(port),
            "secureClientPortAddress": "127.0.0.1",
            "ssl.keyStore.type": "PEM",
            "ssl.keyStore.location": files["both"],
            "ssl.trustStore.type": "PEM",
            "ssl.trustStore.location": files["certificate"],
            "ssl.clientAuth": "need",
        },
    )
    try:
        server.start()
    except NoZooKeeperError as error:
        if is_real_required():
            pytest.fail(f"ZKCOORD_REQUIRE_REAL is set, but: {error}", pytrace=False)
        pytest.skip(str(error))
    yield f"localhost:{port}"
    server.stop()


@pytest.fixture
def options(files: dict[str, str]) -> dict[str, Any]:
    return {"ca": files["certificate"], "certfile": files["certificate"], "keyfile": files["key"]}


Make = Callable[..., Coordinator]


@pytest.fixture
def make(secure: str, options: dict[str, Any], make_coordinator: MakeCoordinator) -> Make:
    return lambda **more: make_coordinator(secure, tls=True, **{**options, **more})


def take_turns(coordinators: list[Coordinator], path: str) -> None:
    section = Section()

    def work(coordinator: Coordinator) -> None:
        for _ in range(20):
            with ZkLock(path, client=coordinator, timeout=PATIENCE_S):
                section.visit()

    for running in [in_thread(work, one) for one in coordinators]:
        running.result(2 * PATIENCE_S)
    section.check(visits=20 * len(coordinators))


def test_locks_take_turns_on_own_clients(make: Make, path: str) -> None:
    take_turns([make(auth=[("digest", "a:b")], acl=OPEN_ACL_UNSAFE) for _ in range(3)], path)


def test_locks_take_turns_on_a_borrowed_client(
    secure: str, options: dict[str, Any], make: Make, make_coordinator: MakeCoordinator, path: str
) -> None:
    client = KazooClient(secure, use_ssl=True, **options)
    client.start(timeout=PATIENCE_S)
    try:
        take_turns([make_coordinator(kazoo=client), make()], path)
    finally:
        client.stop()
        client.close()


def test_relative_files_are_found_from_another_directory(
    files: dict[str, str], make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A daemon changes its directory before its first lock."""
    monkeypatch.chdir(Path(files["key"]).parent)
    coordinator = make(ca="certificate.pem", certfile="certificate.pem", keyfile="key.pem")
    monkeypatch.chdir("/")
    assert coordinator.connect(PATIENCE_S).exists("/")


def test_a_test_can_expire_the_session(make: Make) -> None:
    coordinator = make()
    client = coordinator.connect(PATIENCE_S)
    before = coordinator.session_id
    expire(client)
    wait_until(lambda: coordinator.session_id not in (before, None))


def test_server_that_has_moved_is_found(secure: str, make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    host, _, port = secure.partition(":")
    monkeypatch.setattr(AddressBook, "addresses_of", lambda *_: [(host, "127.0.0.2", int(port))])
    assert make(session_timeout=SESSION_S).connect(PATIENCE_S).exists("/")


@pytest.mark.parametrize("secure", ["real"], indirect=True)
@pytest.mark.parametrize(("host", "is_checked"), [("localhost.", True), ("shop_zk", False)])
def test_locks_and_four_letter_words_work_with_a_name_that_java_refuses(
    secure: str,
    options: dict[str, Any],
    make_coordinator: MakeCoordinator,
    monkeypatch: pytest.MonkeyPatch,
    path: str,
    host: str,
    is_checked: bool,
) -> None:
    port, look_up = int(secure.partition(":")[2]), socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *more, **named: look_up("127.0.0.1", *more, **named))
    options |= {"tls": True, "check_hostname": is_checked}

    assert "Mode: " in (
        send_four_letter_word(CliSettings(timeout=PATIENCE_S, **options), host, port, b"srvr") or ""
    )
    assert (
        ZkLock(path, client=make_coordinator(f"{host}:{port}", **options))
        .acquire(timeout=PATIENCE_S)
        .release()
    )


def test_many_requests_at_once_and_large_answers(make: Make, root: str) -> None:
    client = make(session_timeout=SESSION_S).connect(PATIENCE_S)
    client.ensure_path(root)
    data = bytes(range(256)) * 2000
    for answer in [client.create_async(f"{root}/{number}", data) for number in range(20)]:
        answer.get(timeout=PATIENCE_S)
    answers = [client.get_async(f"{root}/{number % 20}") for number in range(40)]
    small = [client.exists_async(root) for _ in range(500)]
    assert all(data == answer.get(timeout=PATIENCE_S)[0] for answer in answers)
    assert all(answer.get(timeout=PATIENCE_S) for answer in small)
    client.delete(root, recursive=True)


def test_asyncio(make: Make, path: str) -> None:
    coordinator = make()

    async def main() -> int:
        async def one() -> int:
            async with AsyncZkLock(path, client=coordinator) as grant:
                return grant.token

        return len(set(await asyncio.wait_for(asyncio.gather(*(one() for _ in range(20))), PATIENCE_S)))

    assert 20 == asyncio.run(main())


@pytest.mark.timing
@leaves_sockets
def test_without_a_certificate_nobody_gets_in(make: Make, path: str) -> None:
    lock = ZkLock(path, client=make(certfile=None, keyfile=None))

    def is_told_why() -> bool:
        """A server's first handshake can take longer than one try."""
        with pytest.raises(ConnectionLostError) as raised:
            lock.acquire(timeout=1.0)
        return "the server requires a client certificate" in str(raised.value)

    wait_until(is_told_why)


@leaves_sockets
def test_command_line(secure: str, files: dict[str, str], make: Make, path: str, capsys: Any) -> None:
    tls = ("--hosts", secure, "--tls", "--ca", files["certificate"])
    mine = ("--certfile", files["certificate"], "--keyfile", files["key"])
    with ZkLock(path, client=make()) as grant:
        assert exit_codes.OK == run([*tls, *mine, "holders", path, "-o", "plain"])
        assert str(grant.token) in capsys.readouterr().out
    assert exit_codes.UNAVAILABLE == run([*tls, "holders", path, "--timeout", "1"])

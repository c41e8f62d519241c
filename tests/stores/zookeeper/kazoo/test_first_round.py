"""A new client passes over dead hosts quickly, and is as patient as ever with everything else."""

import asyncio
import random
import socket
import ssl
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from kazoo.client import KazooClient

from tests.support.servers.zookeeper import free_port
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import AsyncZkLock, ConnectionLostError, ZkLock
from zkcoord._stores.zookeeper.kazoo.handler import OwnedClientHandler
from zkcoord._stores.zookeeper.kazoo.servers import ServerOrder
from zkcoord._stores.zookeeper.session import owned
from zkcoord.cli.app import run

pytestmark = pytest.mark.servers("embedded")

#: With this session, the whole connect timeout is `WHOLE_S`.
SESSION_S, WHOLE_S, SHORT_S = 40.0, 5.0, 0.5


def note_of(client):
    return "; ".join(client.error_for().__notes__)


@pytest.fixture(autouse=True)
def in_given_order(monkeypatch):
    monkeypatch.setattr(random, "shuffle", lambda _: None)


@pytest.fixture(params=["own loop", "kazoo's loop"])
def loop(request, monkeypatch):
    if request.param == "kazoo's loop":
        monkeypatch.setattr(owned, "is_supported", lambda: False)


@pytest.fixture
def dead():
    """Two addresses that drop connects, as dead hosts do: the backlog of each is full."""
    if sys.platform != "linux":
        pytest.skip("other systems refuse such a connect")
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0)) for _ in range(2)]
        for listener in listeners:
            stack.enter_context(socket.create_connection(listener.getsockname()))
        yield [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


@pytest.fixture
def refused_hosts():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture
def two_of_five_dead(dead, hosts):
    return ",".join([*dead, hosts, hosts, hosts])


@pytest.fixture
def connects(monkeypatch):
    """Notes the TCP timeout of each connect in `limits`. The first `failing` ones fail."""
    seen, connect = SimpleNamespace(limits=[], failing=0), socket.create_connection

    def create_connection(address, timeout_s):
        seen.limits.append(SHORT_S if timeout_s <= SHORT_S else round(timeout_s))
        if len(seen.limits) <= seen.failing:
            raise TimeoutError("timed out")
        return connect(address, PATIENCE_S)

    monkeypatch.setattr(socket, "create_connection", create_connection)
    return seen


@pytest.mark.timing
@pytest.mark.parametrize("is_async", [False, True], ids=["thread", "task"])
def test_dead_hosts_fail_no_first_lock(two_of_five_dead, make_coordinator, path, is_async):
    client = make_coordinator(two_of_five_dead, session_timeout=SESSION_S)

    async def lock():
        async with AsyncZkLock(path, client=client, timeout=WHOLE_S - 1) as grant:
            return grant.token

    if is_async:
        assert asyncio.run(lock())
    else:
        with ZkLock(path, client=client, timeout=WHOLE_S - 1) as grant:
            assert grant.token


@pytest.mark.timing
def test_dead_hosts_fail_no_first_lock_under_gevent(two_of_five_dead, run_script):
    pytest.importorskip("gevent")
    program = f"""
from gevent import monkey
monkey.patch_all()
import random, zkcoord
random.shuffle = lambda _: None
with zkcoord.Coordinator(HOSTS, session_timeout={SESSION_S}) as client:
    with zkcoord.ZkLock(ROOT + "/lock", client=client, timeout={WHOLE_S - 1}):
        print("locked")
"""
    assert "locked\n" == run_script(program, where=two_of_five_dead)


@pytest.mark.timing
@pytest.mark.system
def test_dead_hosts_fail_no_command_that_does_not_wait(two_of_five_dead, path):
    assert 0 == run(["--hosts", two_of_five_dead, "run", "--wait", "0", path, "--", "true"])


@pytest.mark.usefixtures("loop")
@pytest.mark.parametrize(("count", "short"), [(2, 1), (3, 1), (5, 2)])
def test_only_a_minority_of_the_first_round_is_cut_short(make_coordinator, hosts, connects, count, short):
    """So a slow link does not lose the whole round."""
    connects.failing = count
    servers = [hosts, *(f"127.0.0.1:{free_port()}" for _ in range(count - 1))]
    make_coordinator(",".join(servers), session_timeout=SESSION_S).connect(PATIENCE_S)

    assert [SHORT_S] * short + [WHOLE_S] * (count + 1 - short) == connects.limits


@pytest.mark.usefixtures("loop")
def test_first_connection_ends_the_first_round(make_coordinator, hosts, proxy, connects):
    make_coordinator(",".join([proxy.hosts, *[hosts] * 4]), session_timeout=SESSION_S).connect(PATIENCE_S)
    proxy.cut()
    wait_until(lambda: len(connects.limits) > 1)

    assert [SHORT_S, WHOLE_S] == connects.limits[:2]


@pytest.mark.usefixtures("loop")
def test_only_host_has_the_whole_timeout(make_coordinator, connects):
    make_coordinator(session_timeout=SESSION_S).connect(PATIENCE_S)

    assert [WHOLE_S] == connects.limits


def test_round_without_an_address_does_not_count():
    servers = ServerOrder()
    servers.in_order([])
    servers.in_order([("a", "10.0.0.1", 2181), ("b", "10.0.0.2", 2181)])

    assert servers.begin_attempt()


def test_tls_and_the_login_have_the_whole_timeout(connects, monkeypatch):
    monkeypatch.setattr(ssl.SSLContext, "wrap_socket", lambda _, link, **__: link)
    monkeypatch.setattr("zkcoord._stores.zookeeper.kazoo.handler._poll", lambda *given: given[3])
    handler = OwnedClientHandler(WHOLE_S, ssl.create_default_context)
    handler.servers.in_order([("a", "10.0.0.1", 2181), ("b", "10.0.0.2", 2181)])
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        handler.create_connection(address=server.getsockname(), hostname="127.0.0.1", use_ssl=True) as link,
    ):
        assert ([SHORT_S], WHOLE_S) == (connects.limits, link.gettimeout())
        assert WHOLE_S == handler.select([link], [], [], SESSION_S)


@pytest.mark.usefixtures("loop")
def test_error_names_only_the_servers_that_were_asked(make_coordinator, refused_hosts, hosts):
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        frozen.settimeout(PATIENCE_S)
        asked = f"{refused_hosts},127.0.0.1:{frozen.getsockname()[1]}"
        client = make_coordinator(f"{asked},{hosts}", session_timeout=SESSION_S)
        client.session()
        with frozen.accept()[0], pytest.raises(ConnectionLostError) as caught:
            client.connect(0.01)

    note = "; ".join(caught.value.__notes__)
    assert note.startswith(f"asked: {asked} (")
    assert "quorum" not in note
    assert client.hosts == caught.value.hosts


@pytest.mark.usefixtures("loop")
def test_error_forgets_servers_at_a_connection_and_names_all_in_an_outage(
    make_coordinator, refused_hosts, proxy
):
    client = make_coordinator(f"{refused_hosts},{proxy.hosts}")
    client.connect(PATIENCE_S)
    assert note_of(client).startswith(f"asked: {proxy.hosts} (")

    proxy.cut()
    wait_until(lambda: note_of(client).startswith(f"asked: {client.hosts} ("))
    assert "quorum" in note_of(client)


def test_error_of_a_borrowed_client_names_only_the_servers_that_were_asked(make_coordinator, proxy, hosts):
    kazoo = KazooClient(f"{proxy.hosts},{hosts}")
    kazoo.start(PATIENCE_S)
    try:
        client = make_coordinator(kazoo=kazoo)
        proxy.cut()
        wait_until(lambda: note_of(client).startswith(f"asked: {hosts};"))
    finally:
        kazoo.stop()
        kazoo.close()

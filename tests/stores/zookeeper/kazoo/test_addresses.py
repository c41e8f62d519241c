"""Host names: servers that move are found, and an outage of DNS costs nothing."""

import logging
import socket
import threading

import pytest

from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConnectionLostError, ZkLock
from zkcoord._stores.zookeeper.kazoo import addresses
from zkcoord._stores.zookeeper.kazoo.addresses import AddressBook
from zkcoord._stores.zookeeper.session import owned

pytestmark = pytest.mark.servers("embedded")

FAILS = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
DENIES = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
HANGS = object()


class Dns(dict):
    """For each name: its address, an error, or `HANGS`."""

    def __init__(self):
        self.is_over, self.hanging, self._real = threading.Event(), [], socket.getaddrinfo

    def __call__(self, host, *more):
        answer = self.get(host, host)
        if answer is HANGS:
            self.hanging.append(host)
            self.is_over.wait()
            answer = FAILS
        if isinstance(answer, OSError):
            raise answer
        return self._real(answer, *more)


@pytest.fixture
def dns(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", dns := Dns())
    yield dns
    dns.is_over.set()


@pytest.fixture(params=["own loop", "kazoo's loop"])
def connect(request, monkeypatch, make_coordinator, proxy):
    if request.param == "kazoo's loop":
        monkeypatch.setattr(owned, "is_supported", lambda: False)
        monkeypatch.setattr(owned, "warn_slower", lambda: None)
    return lambda *names: make_coordinator(",".join(f"{name}:{proxy.port}" for name in names))


@pytest.mark.parametrize("outage", [FAILS, DENIES, HANGS], ids=["fails", "denies", "hangs"])
def test_a_holder_reconnects_while_dns_is_down(dns, connect, proxy, path, outage):
    dns["zk.test"] = "127.0.0.1"
    client = connect("zk.test")
    with ZkLock(path, client=client, timeout=PATIENCE_S) as grant:
        dns["zk.test"] = outage
        for connections in (2, 3, 4):
            proxy.drop_connections()
            wait_until(lambda wanted=connections: client.session().connection_count >= wanted)
            grant.verify()
    assert len(dns.hanging) <= 1


def test_a_server_that_has_moved_is_found(dns, connect, caplog):
    caplog.set_level(logging.INFO, "zkcoord.session")
    dns["zk.test"] = "::1"  # where the proxy does not listen
    client = connect("zk.test")
    client.session()
    wait_until(lambda: client.last_problem)
    dns["zk.test"] = "127.0.0.1"

    assert client.connect(PATIENCE_S).exists("/")
    wait_until(lambda: "host.moved host='zk.test' old='::1' new='127.0.0.1'" in caplog.text)


@pytest.mark.slow
def test_one_name_without_an_answer_does_not_prevent_the_first_connection(dns, connect):
    dns.update({"a.test": HANGS, "b.test": "127.0.0.1"})
    assert connect("a.test", "b.test").connect(PATIENCE_S).exists("/")


@pytest.mark.parametrize(("outage", "why"), [(DENIES, "not known"), (HANGS, "not answered")])
def test_the_error_names_a_host_without_an_address(dns, connect, outage, why):
    dns["zk.test"] = outage
    client = connect("zk.test")
    client.session()
    wait_until(lambda: client.last_problem)
    with pytest.raises(ConnectionLostError, match=f"Cannot resolve zk.test: .*{why}"):
        client.connect(0)


def test_the_old_address_of_a_denied_name_is_used_only_while_no_name_works(dns):
    def found():
        return {ip for _, ip, _ in book.addresses_of([("a.test", 1), ("b.test", 1)], addresses.log.logger)}

    book = AddressBook(PATIENCE_S)
    dns.update({"a.test": "127.0.0.1", "b.test": "::1"})
    assert {"127.0.0.1", "::1"} == found()
    dns["b.test"] = DENIES
    wait_until(lambda: found() == {"127.0.0.1"})
    dns["a.test"] = DENIES
    wait_until(lambda: found() == {"127.0.0.1", "::1"})

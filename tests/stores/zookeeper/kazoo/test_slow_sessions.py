"""A client that needs a new session waits longer for slow servers, and for nothing else."""

import threading
from types import SimpleNamespace

import pytest
from kazoo.security import OPEN_ACL_UNSAFE

from tests.support.faults.sessions import end_session
from tests.support.servers.transports import TRANSPORTS, options_for
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ZkLock
from zkcoord._stores.zookeeper.kazoo import private as kazoo_private
from zkcoord._stores.zookeeper.kazoo.handler import OwnedClientHandler, QuickHandler
from zkcoord._stores.zookeeper.kazoo.servers import ServerOrder
from zkcoord._stores.zookeeper.session import owned

pytestmark = pytest.mark.servers("embedded")

#: With this session, the connect timeout is 1 s.
SESSION_S = 8.0


@pytest.fixture(params=["own loop", "kazoo's loop"])
def slow(request, monkeypatch):
    """
    Delay the answers during each connect by `delay_s()`, without any time passing.

    `waits` has the seconds that each attempt has waited in vain.
    """
    if request.param == "kazoo's loop":
        monkeypatch.setattr(owned, "is_supported", lambda: False)
    state = SimpleNamespace(delay_s=lambda: 0, waits=[])
    select, connect = QuickHandler.select, OwnedClientHandler.create_connection

    def create_connection(handler, **named):
        state.waits.append(0)
        return connect(handler, **named)

    def slow_select(handler, readers, *rest):
        if not isinstance(handler, OwnedClientHandler) or len(readers) != 1 or not state.waits:
            return select(handler, readers, *rest)
        if state.waits[-1] + rest[-1] < state.delay_s():
            state.waits[-1] += rest[-1]
            return [], [], []
        return select(handler, readers, [], [], PATIENCE_S)

    monkeypatch.setattr(OwnedClientHandler, "create_connection", create_connection)
    monkeypatch.setattr(QuickHandler, "select", slow_select)
    return state


@pytest.mark.parametrize("count", [1, 3, 5])
def test_a_new_client_gets_a_lock(slow, make_coordinator, hosts, path, count):
    slow.delay_s = lambda: 3.5
    client = make_coordinator(",".join([hosts] * count), session_timeout=SESSION_S)

    with ZkLock(path, client=client, timeout=PATIENCE_S):
        assert [1, 1, 1, 3] == slow.waits


def test_no_wait_is_more_than_four_times_as_long(slow, make_coordinator):
    slow.delay_s = lambda: 100 * (len(slow.waits) < 7)
    make_coordinator(session_timeout=SESSION_S).connect(PATIENCE_S)

    assert [1, 1, 1, 4, 4, 4, 0] == slow.waits


def test_a_client_whose_session_has_expired_gets_a_new_one_in_the_same_way(slow, make_coordinator, hosts):
    client = make_coordinator(session_timeout=SESSION_S)
    slow.delay_s = lambda: 0 if kazoo_private.has_session(client.client) else 3.5
    client.connect(PATIENCE_S)
    first = client.session_id

    end_session(client.client, hosts)
    wait_until(lambda: client.session_id not in (first, None))

    assert [1, 1, 1, 3] * 2 == [one for one in slow.waits if one]


def test_a_client_with_a_session_to_save_never_waits_longer(slow, make_coordinator, proxy):
    slow.delay_s = lambda: 3.5 * (len(slow.waits) < 10)
    client = make_coordinator(proxy.hosts, session_timeout=SESSION_S)
    client.connect(PATIENCE_S)
    session = client.session()

    proxy.drop_connections()
    wait_until(lambda: session.connection_count == 2)

    assert [1, 1, 1, 3, 1, 1, 1, 1, 1, 0] == slow.waits


def test_the_login_has_no_more_time(slow, make_coordinator):
    client = make_coordinator(
        session_timeout=SESSION_S, auth=[("digest", "user:password")], acl=OPEN_ACL_UNSAFE
    )
    slow.delay_s = lambda: 100 * (len(slow.waits) < 4 + kazoo_private.has_session(client.client))
    client.connect(PATIENCE_S)

    assert [1, 1, 1, 1, 0] == slow.waits


def test_close_does_not_wait_for_the_longer_timeout(slow, make_coordinator):
    client, is_patient = make_coordinator(session_timeout=SESSION_S), threading.Event()

    def delay_s():
        if len(slow.waits) == 4:
            is_patient.set()
            kazoo_private.pause(client.client, PATIENCE_S)
        return 100

    slow.delay_s = delay_s
    client.session()
    assert is_patient.wait(PATIENCE_S)
    client.close(PATIENCE_S)

    assert [1, 1, 1, 1] == slow.waits


@pytest.mark.parametrize(("count", "quick"), [(1, 3), (3, 3), (5, 3), (7, 4), (10, 6)])
def test_a_frozen_minority_is_passed_as_quickly_as_ever(count, quick):
    servers, waits = ServerOrder(), []
    servers.in_order([(f"zk{number}", f"10.0.0.{number}", 2181) for number in range(count)])
    for attempt in range(quick + 1):
        waits.append(servers.timeout_multiplier)
        servers.record_no_reply(attempt % count)

    assert [1] * quick + [4] == waits


@pytest.mark.parametrize(("count", "frozen"), [(2, 1), (3, 1), (5, 2)])
def test_frozen_servers_do_not_add_up_during_an_election(count, frozen):
    servers = ServerOrder()
    servers.in_order([(f"zk{number}", f"10.0.0.{number}", 2181) for number in range(count)])
    for attempt in range(20):
        servers.record_no_reply(attempt % frozen)

    assert 1 == servers.timeout_multiplier


@pytest.mark.timing
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_an_answer_that_takes_longer_than_the_connect_timeout_is_awaited(make_coordinator, proxy, transport):
    """TLS 1.3 makes the socket readable before the answer, with its tickets."""
    proxy.delay(to_client=0.6)
    make_coordinator(proxy.hosts, session_timeout=4, **options_for(transport)).connect(PATIENCE_S)

    assert proxy.accepted > 1

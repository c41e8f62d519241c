"""Whatever clients store, watch or ask for, the server's memory stays within its limits, and other clients go on."""

import pytest

from tests.support.servers.zk_raw import ClosedError, RawClient, create, digest_auth, multi, path_watch
from zkcoord.server import EmbeddedServer, transport
from zkcoord.server import records as r
from zkcoord.server.codes import Code, Op

LONG = "x" * 900_000


@pytest.fixture
def server():
    with EmbeddedServer(max_data_bytes=5_000_000) as embedded:
        yield embedded


def test_multi_read_with_too_long_a_reply_is_refused(server):
    with RawClient(server.hosts) as client:
        client.call(Op.CREATE, create("/data", LONG.encode()))
        client.call(Op.CREATE, create(f"/{LONG}"))
        for part in (Op.GET_DATA, path_watch("/data")), (Op.GET_CHILDREN, path_watch("/")):
            assert Code.MARSHALLING_ERROR == client.call(Op.MULTI_READ, multi(*[part] * 80)).error
            assert Code.OK == client.call(Op.MULTI_READ, multi(*[part] * 3)).error


@pytest.mark.parametrize(
    "request_for",
    [
        lambda number: create(f"/{number}{LONG}"),
        lambda number: create(f"/{number}", acl=(r.ACL(31, r.Id("digest", f"{number}{LONG}:hash")),)),
    ],
    ids=["name", "acl"],
)
def test_names_and_acls_count_until_their_znode_is_deleted(server, request_for):
    with RawClient(server.hosts) as client:
        errors = [client.call(Op.CREATE, request_for(number)).error for number in range(7)]
        assert [Code.OK] * 6 + [Code.SYSTEM_ERROR] == errors
        client.call(Op.DELETE, r.PathVersionRequest(request_for(0).path, -1))
        assert Code.OK == client.call(Op.CREATE, request_for(6)).error


@pytest.mark.parametrize(
    ("op", "request_for"),
    [
        (Op.EXISTS, lambda path: path_watch(path, True)),
        (Op.ADD_WATCH, lambda path: r.PathTypeRequest(path, 1)),
        (Op.SET_WATCHES, lambda path: r.SetWatchesRequest(0, (), (path,), ())),
    ],
)
def test_connection_with_the_most_watches_is_closed(server, op, request_for, caplog):
    with RawClient(server.hosts) as modest, RawClient(server.hosts) as greedy:
        modest.call(Op.EXISTS, path_watch("/wanted", True))
        with pytest.raises(ClosedError):
            [greedy.call(op, request_for(f"/{number}{LONG}")) for number in range(20)]
        modest.call(Op.CREATE, create("/wanted"))
        assert ["/wanted"] == [event.path for event in modest.take_events()]
    assert "has too many watches" in caplog.text


def test_watches_that_have_ended_or_are_repeated_do_not_count(server):
    with RawClient(server.hosts) as client:
        for number in range(20):
            client.call(Op.EXISTS, path_watch(f"/{LONG}", True))
            client.call(Op.EXISTS, path_watch(f"/{number}{LONG}", True))
            assert Code.OK == client.call(Op.REMOVE_WATCHES, r.PathTypeRequest(f"/{number}{LONG}", 3)).error


def test_logins_of_a_connection_are_limited(server):
    with RawClient(server.hosts) as client:
        logins = [digest_auth(f"{number}{'u' * 100_000}:password") for number in range(3)]
        errors = [client.call(Op.AUTH, login, xid=-4).error for login in logins]
        assert [Code.OK, Code.OK, Code.AUTH_FAILED] == errors


def test_transaction_whose_acls_grow_too_large_is_refused(server):
    own = (r.ACL(31, r.Id("auth", "")),)
    with RawClient(server.hosts) as client:
        client.call(Op.AUTH, digest_auth(f"{'u' * 90_000}:password"), xid=-4)
        client.call(Op.MULTI, multi(*[(Op.CREATE, create(f"/{number}", acl=own)) for number in range(800)]))
        assert Code.NO_NODE == client.call(Op.EXISTS, path_watch("/0")).error


def test_unread_replies_of_all_connections_are_limited_together(server, monkeypatch):
    monkeypatch.setattr(transport, "ALL_OUTPUT_LIMIT_BYTES", 40_000_000)
    with RawClient(server.hosts) as deaf, RawClient(server.hosts) as other:
        other.call(Op.CREATE, create("/data", LONG.encode()))
        deaf.send(Op.MULTI_READ, multi(*[(Op.GET_DATA, path_watch("/data"))] * 44))
        deaf.sock.recv(1)
        answer = other.call(Op.MULTI_READ, multi(*[(Op.GET_DATA, path_watch("/data"))] * 18))
        assert Code.OK == answer.error
        assert deaf.is_closed_by_server()

"""Ending sessions for a test, while their client fights for them."""

import pytest
from kazoo.client import KazooClient

from zkcoord.server import EmbeddedServer
from zkcoord.testing import sessions


class Dropped(KazooClient):
    """Its connection has gone whenever somebody asks, since the session's own client took the session back."""

    connected = False


def test_a_server_is_found_again_by_its_ipv6_address(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []
    monkeypatch.setattr(sessions, "end", lambda identity, hosts, **tls: asked.append(hosts))

    client = KazooClient("[::1]:2181,zk2:2182", client_id=(7, b""))
    client._live.set()  # as if it were connected

    sessions.expire(client)

    assert ["[::1]:2181,zk2:2182"] == asked


def test_a_session_that_its_client_takes_back_is_ended_all_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    with EmbeddedServer() as server:
        client = KazooClient(hosts=server.hosts)
        client.start()
        try:
            before = client.client_id
            client.create("/member", ephemeral=True)
            monkeypatch.setattr(sessions, "KazooClient", Dropped)

            sessions.end(before, server.hosts)

            assert client.retry(client.exists, "/member") is None
        finally:
            client.stop()
            client.close()

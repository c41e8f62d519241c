"""TLS sends a host name as it was given, and another spelling only to a server that refuses it, as Java does."""

import socket
import ssl
from unittest.mock import Mock

import pytest

from tests.support.servers.tls import CERTIFICATE, KEY
from tests.support.waiting import PATIENCE_S
from zkcoord._stores.zookeeper.kazoo.tls import connect_encrypted, describe_tls_error
from zkcoord.server import EmbeddedServer


def java(name):
    return ssl.ALERT_DESCRIPTION_ILLEGAL_PARAMETER if name and ("_" in name or name.endswith(".")) else None


def proxy(name):
    return None if name == "shop_zk" else ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME


@pytest.fixture
def sent():
    """The names that the server has received."""
    return []


@pytest.fixture
def connect(tmp_path, sent):
    """Connects to a server with a certificate for localhost, which answers each name with `alert_for`."""
    (pem := tmp_path / "server.pem").write_text(KEY + CERTIFICATE)

    def connect(alert_for, host, is_checked):
        theirs, ours = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        theirs.load_cert_chain(pem)
        theirs.sni_callback = lambda _, name, __: sent.append(name) or alert_for(name)
        ours.load_verify_locations(cadata=CERTIFICATE)
        ours.check_hostname = is_checked
        with EmbeddedServer(tls=theirs) as server:
            try:
                connect_encrypted(lambda: ours, ("127.0.0.1", server.port), host, PATIENCE_S).close()
            except OSError as error:
                return f"failed: {describe_tls_error(error)}"
        return "connected"

    return connect


@pytest.mark.parametrize(
    ("server", "host", "is_checked", "retried", "outcome"),
    [
        (java, "localhost.", True, ["localhost"], "connected"),
        (java, "localhost.", False, ["localhost"], "connected"),
        (java, "localhost", True, [], "connected"),
        (java, "other.", True, ["other"], "Hostname mismatch"),
        (java, "shop_zk", False, [None], "connected"),
        (java, "shop_zk", True, [], "host name with an underscore"),
        (java, "shop_zk.", False, [None], "connected"),
        (java, "shop_zk.", True, ["shop_zk"], "host name with an underscore"),
        (proxy, "shop_zk", False, [], "connected"),
        (proxy, "shop_zk", True, [], "Hostname mismatch"),
        (proxy, "other_zk", False, [], "failed"),
    ],
)
def test_another_spelling_follows_only_a_refusal(connect, sent, server, host, is_checked, retried, outcome):
    assert outcome in connect(server, host, is_checked)
    assert [host, *retried] == sent


def test_name_is_not_blamed_if_the_second_connect_fails(connect, monkeypatch):
    def refuse_and_go_away(name):
        monkeypatch.setattr(socket, "create_connection", Mock(side_effect=ConnectionRefusedError))
        return java(name)

    assert "failed: " == connect(refuse_and_go_away, "localhost.", True)

"""Asking a server with a four-letter word: long answers, refusals, TLS."""

import json
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from tests.support.servers.tls import CERTIFICATE, KEY
from zkcoord.cli.common import liveness
from zkcoord.cli.common.connect import connected
from zkcoord.cli.common.liveness import ClientConnection, send_four_letter_word
from zkcoord.cli.common.options import CliSettings
from zkcoord.server import EmbeddedServer

#: Longer than kazoo reads.
LONG = "x" * 100_000


@contextmanager
def answering(text: str, wrap: Callable[[socket.socket], socket.socket] = lambda link: link) -> Iterator[int]:
    """Give the port of a server that answers one question."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            with suppress_refusal(), wrap(listener.accept()[0]) as link:
                assert b"cons" == link.recv(100)
                link.sendall(text.encode())

        thread = threading.Thread(target=serve)
        thread.start()
        yield listener.getsockname()[1]
        thread.join(30)


@contextmanager
def suppress_refusal() -> Iterator[None]:
    """A client that does not like our certificate says so, and leaves."""
    try:
        yield
    except ssl.SSLError:
        pass


def test_long_answers_are_read_to_the_end() -> None:
    with answering(LONG) as port:
        assert LONG == send_four_letter_word(CliSettings(), "127.0.0.1", port, b"cons")


@pytest.mark.timing
def test_refusal_and_silence_are_no_answers() -> None:
    with answering("cons is not executed because it is not in the whitelist.\n") as port:
        assert send_four_letter_word(CliSettings(), "127.0.0.1", port, b"cons") is None
    assert send_four_letter_word(CliSettings(timeout=5.0), "127.0.0.1", 1, b"cons") is None


@pytest.mark.parametrize(("host", "expected"), [("localhost", LONG), ("127.0.0.1", None)])
def test_over_tls_the_name_is_checked(tmp_path: Path, host: str, expected: str | None) -> None:
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    certificate.write_text(CERTIFICATE)
    key.write_text(KEY)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    settings = CliSettings(tls=True, ca=str(certificate))

    with answering(LONG, lambda link: context.wrap_socket(link, server_side=True)) as port:
        assert expected == send_four_letter_word(settings, host, port, b"cons")


def test_admin_server_tells_where_cons_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    told = {
        "connections": [
            {
                "remote_socket_address": "127.0.0.1:51714",
                "session_id": -7,
                "established": 1797533864375,
                "session_timeout": 10000,
                "last_response_time": 13515448,
            },
            {
                "remote_socket_address": "127.0.0.1:51715",  # such as a monitor that has only knocked
                "session_id": 0,
                "established": 1797533864375,
                "session_timeout": 0,
                "last_response_time": 0,
            },
        ],
        "secure_connections": [],
    }

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(told if self.path == "/commands/connections" else "").encode())

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        monkeypatch.setattr(liveness, "_ADMIN_PORT", server.server_port)
        thread = threading.Thread(target=lambda: [server.handle_request() for _ in range(2)])
        thread.start()
        assert [
            ClientConnection(-7, "127.0.0.1:51714", 10.0, 1797533864375, 13515448)
        ] == liveness._list_from_admin_server("127.0.0.1")
        told["connections"] = [{}]
        assert liveness._list_from_admin_server("127.0.0.1") is None
        thread.join(30)
    assert liveness._list_from_admin_server("127.0.0.1") is None


OWN, OTHER = ClientConnection(1, "", 10.0, 0, 9_000), ClientConnection(7, "", 10.0, 0, 8_000)
BOTH_PORTS = "clientPort=2181\nsecureClientPort=2281\n"


@pytest.mark.parametrize(
    ("cons", "conf", "admin", "expected"),
    [
        ((OWN,), "clientPort=2181\nsecureClientPort=-1\n", (), ([], True)),
        ((OWN,), None, (), ([], True)),
        # Of clients on the port for TLS the plain one says nothing.
        ((OWN,), BOTH_PORTS, (), ([], False)),
        ((OWN,), BOTH_PORTS, (OWN, OTHER), ([7], True)),
        (None, None, (OWN, OTHER), ([7], True)),
        # Another server on the same machine, or behind the same balancer.
        (None, None, (OTHER,), ([], False)),
        ((OTHER,), None, (), ([], False)),
        ((), None, (), ([], False)),
    ],
)
def test_clients_are_only_all_there_if_the_right_server_tells_of_both_its_ports(
    monkeypatch: pytest.MonkeyPatch,
    cons: tuple[ClientConnection, ...] | None,
    conf: str | None,
    admin: tuple[ClientConnection, ...],
    expected: tuple[list[int], bool],
) -> None:
    lines = (
        None
        if cons is None
        else "".join(f" /[1](sid={one.session:#x},lresp={one.heard_ms})\n" for one in cons)
    )
    monkeypatch.setattr(
        liveness, "send_four_letter_word", lambda *asked: {b"cons": lines, b"conf": conf}[asked[-1]]
    )
    monkeypatch.setattr(liveness, "_list_from_admin_server", lambda host: list(admin) or None)

    told, is_all = liveness._list_server_connections(CliSettings(), "zk1", 2181, OWN.session)

    assert expected == ([one.session for one in told], is_all)


@pytest.mark.parametrize(("mode", "unasked"), [("standalone", 0), ("leader", None)])
def test_a_leader_that_names_no_servers_is_not_taken_for_the_only_one(
    mode: str, unasked: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An ensemble that was started on the data of one server has such a leader."""
    monkeypatch.setattr(liveness, "send_four_letter_word", lambda *_: f"Mode: {mode}\n")
    with EmbeddedServer() as server, connected(CliSettings(hosts=server.hosts)) as coordinator:
        asked = [("127.0.0.1", server.port)]
        assert unasked == liveness._count_unasked(CliSettings(), coordinator.client, asked)


def test_the_hint_says_that_the_number_of_servers_is_unknown(monkeypatch):
    monkeypatch.setattr(liveness, "send_four_letter_word", lambda *_: "Mode: leader\n")
    monkeypatch.setattr(liveness, "_list_server_connections", lambda *_: ([], True))
    with EmbeddedServer() as server, connected(CliSettings(hosts=server.hosts)) as coordinator:
        connections = liveness.list_connections(CliSettings(), coordinator)
    assert connections.client_state(OTHER.session).is_connected is None
    assert "the number of servers is unknown" in (connections.hint() or "")

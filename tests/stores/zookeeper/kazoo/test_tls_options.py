"""TLS options are read when the coordinator is made: what is wrong names the option and the file."""

import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.servers.tls import CERTIFICATE, ELSEWHERE, ENCRYPTED_KEY, EXPIRED, KEY
from tests.support.waiting import ANSWER_S, PATIENCE_S
from zkcoord import ConfigError, ConnectionLostError, Coordinator, configure
from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes
from zkcoord.errors import explain
from zkcoord.server import EmbeddedServer


@pytest.fixture
def files(tmp_path, monkeypatch):
    """Right and wrong files in the working directory."""
    monkeypatch.chdir(tmp_path)
    Path("cert.pem").write_text(CERTIFICATE)
    Path("key.pem").write_text(KEY)
    Path("locked.pem").write_text(ENCRYPTED_KEY)
    Path("both.pem").write_text(KEY + CERTIFICATE)
    Path("text.pem").write_text("no certificate")
    Path("empty.pem").write_text("")
    Path("directory").mkdir()


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"ca": "cert.pem"},
        {"certfile": "cert.pem", "keyfile": "key.pem"},
        {"certfile": "both.pem", "keyfile": "both.pem"},
        {"certfile": "cert.pem", "keyfile": "locked.pem", "keyfile_password": "secret"},
        {"verify_certs": False, "check_hostname": False},
    ],
)
def test_right_files_are_taken(files, options):
    Coordinator("zk1", tls=True, **options).close()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"ca": "none.pem"}, r"ca='none.pem' cannot be read: .*No such file"),
        ({"ca": "directory"}, "ca='directory' cannot be read"),
        ({"ca": 7.5}, "ca=7.5 cannot be read"),
        ({"ca": "text.pem"}, "ca='text.pem' is not a PEM file with certificates"),
        ({"ca": "empty.pem"}, "ca='empty.pem' is not a PEM file with certificates"),
        ({"certfile": "none.pem", "keyfile": "key.pem"}, "certfile='none.pem' cannot be read"),
        ({"certfile": "cert.pem", "keyfile": "none.pem"}, "keyfile='none.pem' cannot be read"),
        ({"certfile": "cert.pem", "keyfile": "text.pem"}, "and keyfile='text.pem' are not PEM files"),
        ({"certfile": "cert.pem", "keyfile": "locked.pem"}, "or keyfile_password does not match"),
        (
            {"certfile": "cert.pem", "keyfile": "locked.pem", "keyfile_password": "wrong"},
            "or keyfile_password does not match",
        ),
        ({"certfile": "cert.pem"}, "keyfile is missing: give both"),
        ({"keyfile": "key.pem"}, "certfile is missing: give both"),
        ({"verify_certs": False}, "verify_certs=False needs check_hostname=False"),
        ({"tls": False, "ca": "cert.pem"}, "ca has no effect without TLS: give tls=True"),
    ],
)
def test_wrong_option_is_named_at_once(files, options, words):
    for make in (Coordinator, configure):
        with pytest.raises(ConfigError, match=words) as caught:
            make(hosts="zk1", **{"tls": True, **options})
        assert "wrong" not in str(caught.value)


# --- connections


def serve(certificate, *, wants_one=False):
    """Make a server that shows this certificate; None = without TLS."""
    if certificate is None:
        return EmbeddedServer()
    Path("server.pem").write_text(KEY + certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("server.pem")
    if wants_one:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations("cert.pem")
    return EmbeddedServer(tls=context)


def refusal(hosts, **options):
    """Return what the error of a connection that fails says."""
    with Coordinator(hosts, tls=True, **options) as coordinator, pytest.raises(ConnectionLostError) as caught:
        coordinator.connect(ANSWER_S)
    return str(caught.value)


@pytest.mark.timing
def test_only_the_given_authority_is_trusted(files, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", "cert.pem")  # the system's authorities
    Path("other.pem").write_text(ELSEWHERE)
    with serve(CERTIFICATE) as server:
        hosts = server.hosts.replace("127.0.0.1", "localhost")
        with Coordinator(hosts, tls=True) as coordinator:
            coordinator.connect(10.0)
        with Coordinator(hosts, tls=True, ca="cert.pem") as coordinator:
            coordinator.connect(10.0)

        assert "no trusted authority signed it" in refusal(hosts, ca="other.pem")
        assert exit_codes.UNAVAILABLE == run(
            ["--hosts", hosts, "--tls", "--ca", "other.pem", "--timeout", "0.5", "locks"]
        )


@pytest.mark.timing
@pytest.mark.parametrize(
    ("certificate", "wants_one", "words"),
    [
        (EXPIRED, False, "the server's certificate was rejected: certificate has expired"),
        (
            ELSEWHERE,
            False,
            "the server's certificate was rejected: Hostname mismatch, certificate is not valid for",
        ),
        (CERTIFICATE, True, "the server requires a client certificate, or rejects this one"),
        (None, False, "the server does not use TLS on this port"),
    ],
    ids=["expired", "another host", "no certificate of ours", "plain"],
)
def test_what_failed_is_said(files, capsys, certificate, wants_one, words):
    Path("trusted.pem").write_text(certificate or CERTIFICATE)
    with serve(certificate, wants_one=wants_one) as server:
        # Only a certificate needs the name. It may also have ::1, whose closed port would be the latest problem.
        hosts = server.hosts.replace("127.0.0.1", "localhost") if certificate else server.hosts

        assert f"no connection to ZooKeeper: {words}" in refusal(hosts, ca="trusted.pem")
        shared = ["--hosts", hosts, "--tls", "--ca", "trusted.pem", "--timeout", str(ANSWER_S)]
        for command in (["locks"], ["run", "/a", "--", "true"]):
            assert exit_codes.UNAVAILABLE == run([*shared, *command])
            assert words in capsys.readouterr().err


@pytest.mark.timing
def test_a_client_without_tls_is_told_that_the_server_may_need_it(files):
    wanted = pytest.raises(ConnectionLostError)
    with serve(CERTIFICATE) as server, Coordinator(server.hosts) as coordinator, wanted as caught:
        coordinator.connect(ANSWER_S)
    assert "if it requires TLS, use tls=True or --tls" in explain(caught.value)


@pytest.mark.system
@pytest.mark.parametrize("what", ["send", "recv", "recv_into", "handshake"])
def test_a_broken_connection_does_not_end_a_program_that_lets_sigpipe_do_that(files, what):
    """OpenSSL 3.6 also sends an alert when a read or a handshake finds the connection closed."""
    code = f"""
import signal, socket, ssl
from functools import partial
from zkcoord._stores.zookeeper.kazoo.tls import connect_encrypted, make_context
from zkcoord.server import EmbeddedServer
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
options = dict.fromkeys(["ca", "certfile", "keyfile", "keyfile_password", "verify_certs", "check_hostname"])
connect = partial(connect_encrypted, partial(make_context, tls=True, **options), hostname="localhost", timeout_s=10)
if {what == "handshake"}:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(10)
        make_socket = socket.create_connection
        def create_connection(*arguments):
            link = make_socket(*arguments)
            listener.accept()[0].close()
            return link
        socket.create_connection = create_connection
        try:
            connect(address=listener.getsockname())
        except OSError:
            print("goes on")
else:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("both.pem")
    with EmbeddedServer(tls=context) as server:
        link = connect(address=("127.0.0.1", server.port))
    receive = partial(link.recv, 1) if {what == "recv"} else partial(link.recv_into, bytearray(1))
    try:
        while link.send(b"request") and ({what == "send"} or receive()):
            pass
    except OSError:
        pass
    print("goes on")
"""
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=PATIENCE_S)

    assert (0, "goes on\n") == (run.returncode, run.stdout), run.stderr

"""``zkcoord serve`` as a user runs it: its first line, its end, what it refuses."""

import errno
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.servers.tls import CERTIFICATE, KEY
from tests.support.servers.zk_raw import ClosedError, RawClient, create, path_watch
from tests.support.subprocesses.cli import parse
from tests.support.waiting import PATIENCE_S
from zkcoord.cli.app import run
from zkcoord.cli.commands.serve import _banner
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.signals import SignalWaiter
from zkcoord.server import EmbeddedServer
from zkcoord.server.codes import Code, Op

COMMAND = [sys.executable, "-m", "zkcoord", "serve"]


@pytest.mark.system
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGTERM])
def test_it_serves_until_it_is_told_to_end(how: signal.Signals) -> None:
    command = [*COMMAND, "--port", "0", "--tick-time", "0.1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            banner = process.stdout.readline()
            assert "for development and tests; in memory" in banner
            hosts = banner.removeprefix("embedded ZooKeeper on ").split(",")[0]
            with RawClient(hosts) as client:
                assert 2000 == client.response.timeout_ms  # 20 ticks
                assert Code.OK == client.call(Op.EXISTS, path_watch("/")).error
            process.send_signal(how)
            assert exit_codes.OK == process.wait(PATIENCE_S)
        finally:
            process.kill()


@pytest.mark.system
def test_it_ends_though_a_second_signal_strikes_while_the_first_is_noted() -> None:
    """As with Ctrl-C in a terminal, which a program around it passes on as well."""
    script = """
import signal, sys
from zkcoord.cli.common.signals import SignalWaiter

with SignalWaiter() as mailbox:
    sys.setprofile(lambda *_: signal.raise_signal(signal.SIGTERM))
    signal.raise_signal(signal.SIGINT)
    sys.setprofile(None)
    print(signal.SIGINT in mailbox.wait(None)[0])
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=PATIENCE_S)
    assert ("True\n", "") == (done.stdout, done.stderr)


def test_a_service_in_kubernetes_is_no_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZKCOORD_SERVE_PORT", "tcp://10.96.1.2:2182")
    assert 2181 == parse("serve").params["port"]


@pytest.mark.system
def test_it_serves_on_while_nobody_reads_its_log() -> None:
    """As after Ctrl-S in its terminal. All its clients lost their locks."""
    reader, writer = os.pipe()
    with subprocess.Popen(
        [*COMMAND, "--port", "0"], stdout=subprocess.PIPE, stderr=writer, text=True
    ) as process:
        try:
            assert process.stdout is not None
            hosts = process.stdout.readline().removeprefix("embedded ZooKeeper on ").split(",")[0]
            while not os.read(reader, 1000).endswith(b"\n"):
                """Read its hint."""
            os.set_blocking(writer, False)
            with suppress(BlockingIOError):
                while True:
                    os.write(writer, b"x")
            os.set_blocking(writer, True)
            with pytest.raises(ClosedError):
                RawClient(hosts, last_zxid=2**62)  # refused, and logged
            with RawClient(hosts) as client:
                assert Code.OK == client.call(Op.EXISTS, path_watch("/")).error
        finally:
            process.kill()
            os.close(reader)
            os.close(writer)


@pytest.mark.system
def test_its_last_log_records_are_written() -> None:
    """Such as that the data could not be written. Here they are written only once the process exits."""
    script = """
import atexit, logging, threading
from zkcoord.cli import app
from zkcoord.cli.commands import serve
is_over, wait, emit = threading.Event(), serve.wait_logged, logging.StreamHandler.emit
atexit.register(is_over.set)
serve.wait_logged = lambda limit_s: (is_over.set(), wait(60))
logging.StreamHandler.emit = lambda *given: (is_over.wait(), emit(*given))
app.run(["serve", "--host", "192.0.2.1", "--insecure"])
for _ in range(100):
    logging.error("last")
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=PATIENCE_S)
    assert 100 == done.stderr.count("last")


@pytest.mark.smoke
def test_it_keeps_its_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    command = [*COMMAND, "--port", "0", "--data=~"]  # as no shell expands it
    rest = "znodes and 0 sessions"
    for znodes, found in (
        (4, "no data yet, starting empty"),
        (5, f"restored 5 {rest}"),
        (6, f"restored 6 {rest}"),
    ):
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout is not None
                banner = process.stdout.readline()
                assert f", data in {tmp_path}: {found}\n" in banner
                hosts = banner.removeprefix("ZooKeeper on ").split(",")[0]
                with RawClient(hosts) as client:
                    assert Code.OK == client.call(Op.CREATE, create(f"/{znodes}")).error
                    client.close_session()
            finally:
                process.kill()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--host", "0.0.0.0"], "--insecure"),
        (["--host", "nowhere.invalid"], "--insecure"),
        (["--ca", "ca.pem"], "--keyfile and --ca together"),
        (["--certfile", "no.crt", "--keyfile", "no.key", "--ca", "no.pem"], "'no.crt' cannot be read"),
        (["--tick-time", "0"], "tick-time"),
        (["--data", ""], "is not a directory"),
        (["--port", "99999"], "port"),
    ],
)
def test_it_refuses(arguments: list[str], text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_codes.USAGE == run(["serve", *arguments])
    assert text in capsys.readouterr().err


def test_it_suggests_only_what_works(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(signal, "signal", lambda *_: None)  # Ctrl-C is for the tests
    monkeypatch.setattr(SignalWaiter, "wait", lambda *_: ([signal.SIGTERM], []))
    file = tmp_path / "both.pem"
    file.write_text(KEY + CERTIFICATE)
    tls = [text for option in ("--certfile", "--keyfile", "--ca") for text in (option, str(file))]
    for arguments, has_hint in ((), True), (tls, False):
        assert exit_codes.OK == run(["serve", "--port", "0", *arguments])
        assert has_hint == ("zkcoord locks" in capsys.readouterr().err)


def test_first_line_says_that_others_can_reach_it() -> None:
    with EmbeddedServer() as server:
        assert "ZooKeeper on 127.0.0.1:" in _banner(server, "127.0.0.1", None, is_new=True)
        assert f"on all addresses, port {server.port}, data in" in _banner(
            server, "0.0.0.0", "a", is_new=True
        )


def test_taken_port_is_told(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signal, "signal", lambda *_: None)  # Ctrl-C is for the tests
    with EmbeddedServer() as server:
        assert exit_codes.USAGE == run(["serve", "--port", str(server.port)])

    assert f"cannot listen on 127.0.0.1 port {server.port}" in capsys.readouterr().err


def test_a_folder_without_rights_is_told(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path, **_: object) -> bool:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))

    monkeypatch.setattr(signal, "signal", lambda *_: None)  # Ctrl-C is for the tests
    monkeypatch.setattr(Path, "exists", refuse)
    assert exit_codes.USAGE == run(["serve", "--port", "0", "--data", str(tmp_path)])

    assert f"cannot keep data in {tmp_path}: Permission denied" in capsys.readouterr().err


def test_documented_commands_are_understood() -> None:
    page = (Path(__file__).parents[3] / "docs" / "howto" / "one-server.md").read_text("utf-8")
    lines = re.findall(r"^(?:\$ |ExecStart=\S*)zkcoord serve (.*)$", page, re.MULTILINE)

    assert 3 == len(lines)
    for line in lines:
        with parse("serve", *shlex.split(line)) as context:
            assert context.params["data"]


def test_help_says_what_it_is_for(capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_codes.OK == run(["serve", "--help"])

    text = " ".join(capsys.readouterr().out.split())
    assert "With --data, the data survives restarts and crashes" in text
    assert "Without --data, everything is in memory, for development and tests." in text

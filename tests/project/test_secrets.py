"""A marker in each setting, in each form that a secret has. No message, note, log or traceback may show it."""

import io
import logging
import socket
import traceback
from contextlib import redirect_stderr, redirect_stdout

import click
import pytest

from tests.support.servers.tls import CERTIFICATE, KEY
from zkcoord import Coordinator, RedisLock, SqlLock, ZkCoordError, ZkLock
from zkcoord._runtime import settings
from zkcoord._runtime.callbacks import wait_logged
from zkcoord._stores.zookeeper.kazoo.environment import VARIABLES
from zkcoord.cli.app import cli, run
from zkcoord.server import EmbeddedServer

MARK = "NotARealSecret"
SECRETS = [
    MARK,
    f"app:{MARK}",
    f"digest:app:{MARK}:cdrwa",
    f"host=HERE password={MARK}",
    f"-----BEGIN PRIVATE KEY-----\n{MARK}/x\n-----END PRIVATE KEY-----\n",
    f"app:{MARK}@HERE/app",
    f"redis://:{MARK}/x@HERE",
    f'"redis://:{MARK}#@HERE"',
    f"postgresql+nothing://app:[{MARK}@HERE/shop",
    f"zk://HERE/app?password={MARK}",
]


@pytest.mark.parametrize("secret", SECRETS, ids=range(len(SECRETS)))
def test_no_setting_shows_a_secret(secret, monkeypatch, tmp_path, capsys, caplog):
    monkeypatch.setattr(settings, "_logged_warnings", set())
    caplog.set_level(logging.DEBUG, "zkcoord")
    look_up, shown = socket.getaddrinfo, {}
    pem, file = tmp_path / "both.pem", tmp_path / "secret"
    pem.write_text(KEY + CERTIFICATE)
    tls = {"tls": True, "ca": pem, "certfile": pem, "keyfile": pem}

    def only_loopback(host, *more, **named):
        if host != "127.0.0.1":
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return look_up(host, *more, **named)

    def look(where, call, *arguments, **named):
        try:
            said = repr(made := call(*arguments, **named))
            if isinstance(made, Coordinator):
                made.close()
        except ZkCoordError as error:
            said = "".join(traceback.format_exception(error))
        wait_logged(1.0)
        said += "".join(capsys.readouterr()) + caplog.text
        caplog.clear()
        if MARK.lower() in said.lower():
            shown[where] = said[-200:]

    monkeypatch.setattr(socket, "getaddrinfo", only_loopback)
    with EmbeddedServer() as server:
        monkeypatch.setenv("ZKCOORD_HOSTS", server.hosts)
        monkeypatch.setenv("ZKCOORD_TIMEOUT", "0.2")
        secret = secret.replace("HERE", server.hosts)
        file.write_text(secret)
        file.chmod(0o600)
        for name in Coordinator.__init__.__kwdefaults__:
            for value in (secret, secret.encode(), [secret], {"mechanism": secret}, file):
                look(f"{name}={type(value).__name__}", Coordinator, **{**tls, name: value})
        for kind in (ZkLock, RedisLock, SqlLock):
            look(kind.__name__, kind, "/a", client=secret)
        look("in a file", run, ["locks", "--auth-file", str(file)])
        names = [*VARIABLES, "ZKCOORD_TIMEOUT", "ZKCOORD_OUTPUT", "ZKCOORD_JSON"]
        if secret != MARK:  # which is a good name for a host or a command
            names += ["ZKCOORD_HOSTS", "ZKCOORD_STATE"]
            look("list of hosts", Coordinator, [secret])
            for words in (
                ["--"],
                ["locks", "/", "--"],
                ["doctor", "--hosts"],
                ["locks", "--redis"],
                ["locks", "--sql"],
            ):
                look(" ".join(words), run, [*words, secret])
        for name in names:
            with monkeypatch.context() as patch:
                patch.setenv(name, secret)
                look(f"{name}, ignored", Coordinator)
                look(f"{name}, read", Coordinator.from_env)
                look(f"{name}, command", run, ["history"])
        context = click.Context(cli)
        for name in cli.list_commands(context):
            for option in cli.get_command(context, name).params:
                if isinstance(option, click.Option) and option.expose_value and not option.is_flag:
                    # The wrong timeout after it keeps the command from running.
                    last = "--tick-time" if name == "serve" else "--timeout"
                    look(f"{name} {option.name}", run, [name, option.opts[0], secret, last, "0"])
    assert not shown, "\n".join(f"{where}: {said!r}" for where, said in shown.items())


@pytest.mark.parametrize(
    "words",
    [
        ["locks", f"--keyfile-password {MARK}"],
        ["locks", f"--auth digest:app:{MARK}=="],
        ["holders", "/a", f"--sql postgresql://app:{MARK}@127.0.0.1/shop?sslmode=require"],
        [f"locks --keyfile-password {MARK}"],
        ["locks", "/", "--keyfile-password", "three", "a", MARK],
        ["--auth=digest:app:two", MARK, "locks"],
    ],
    ids=range(6),
)
def test_arguments_that_are_split_wrongly_show_no_secret(words, capsys):
    assert 64 == run(words)
    said = capsys.readouterr().err
    assert MARK not in said
    assert "space" in said


@pytest.mark.parametrize("hosts", [f"app:{MARK}@{{}}", f"{{}}?password={MARK}"], ids=["before", "after"])
@pytest.mark.parametrize(
    ("words", "is_up"),
    [
        ("locks --timeout 0.3", False),
        ("doctor --timeout 0.3", False),
        ("doctor --timeout 60 -o table", True),
        pytest.param("demo --timeout 60 --processes 2 --orders 2 --no-kill", True, marks=pytest.mark.system),
    ],
)
def test_commands_name_their_server_without_the_credentials_in_its_address(words, is_up, hosts, monkeypatch):
    monkeypatch.setattr("zkcoord.cli.common.admin.SLOW_S", 0.0)
    terminal = io.StringIO()
    terminal.isatty = lambda: True

    with EmbeddedServer() as server, redirect_stdout(terminal), redirect_stderr(terminal):
        address = server.hosts if is_up else "127.0.0.1:1"
        code = run([*words.split(), "--hosts", hosts.format(address)])

    assert (0 if is_up else 69) == code
    assert address in terminal.getvalue()
    assert MARK not in terminal.getvalue()

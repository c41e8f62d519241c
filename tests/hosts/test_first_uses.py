"""The first use of zkcoord in a fresh process does its work, and SIGTERM during that work ends the process cleanly."""

import itertools
import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import zkcoord
from tests.stores.every_store.conftest import hosts_of  # noqa: F401
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S
from zkcoord.cli.app import run

pytestmark = [pytest.mark.system, pytest.mark.skipif(os.name != "posix", reason="needs SIGTERM and gunicorn")]

USES = "lock", "semaphore", "election", "scheduler"
HOSTS = "script", "asyncio", "gevent", "gunicorn_sync", "gunicorn_gevent"
NAMINGS = "variable", "configure", "client"
CLASS_PREFIXES = {"zookeeper": "Zk", "redis": "Redis", "postgres": "Sql", "sqlite": "Sql"}

ROWS = [
    *itertools.product(["zookeeper"], USES, HOSTS, NAMINGS),
    # With --preload, gevent patches after the import.
    ("zookeeper", "election", "gunicorn_gevent_preload", "configure"),
    ("zookeeper", "scheduler", "gunicorn_gevent_preload", "variable"),
    ("redis", "lock", "script", "variable"),
    ("redis", "semaphore", "gunicorn_sync", "configure"),
    ("redis", "election", "asyncio", "client"),
    ("redis", "election", "gunicorn_gevent", "variable"),
    ("redis", "scheduler", "gevent", "client"),
    ("postgres", "lock", "gunicorn_gevent", "client"),
    ("postgres", "semaphore", "asyncio", "variable"),
    ("postgres", "election", "gevent", "configure"),
    ("postgres", "scheduler", "gunicorn_sync", "variable"),
    ("sqlite", "scheduler", "script", "configure"),
]

GUNICORN_CONF = """
def post_worker_init(worker):
    import first_use
    first_use.post_worker_init(worker)

def worker_exit(server, worker):
    import first_use
    first_use.worker_exit()
"""


def kill_group(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture
def start(tmp_path, host, use):
    """``start(**variables)`` starts the program in its host, with a request if it needs one. Its stderr is in "log"."""

    def start(**variables):
        shutil.copy(Path(__file__).with_name("first_use.py"), tmp_path)
        arguments, sockets = ["first_use.py"], []
        if host.startswith("gunicorn"):
            (tmp_path / "gunicorn.conf.py").write_text(GUNICORN_CONF)
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            sockets.append(listener.fileno())
            _, kind, *flags = host.split("_")
            arguments = ["-m", "gunicorn", "first_use", f"--bind=fd://{sockets[0]}", "-k", kind]
            arguments += [f"--{flag}" for flag in flags]
            if use in ("lock", "semaphore"):
                request = stack.enter_context(socket.create_connection(listener.getsockname()))
                request.sendall(b"GET / HTTP/1.0\r\n\r\n")
                request.shutdown(socket.SHUT_WR)
        # gunicorn makes a socket in one of the two directories.
        variables |= {"HOST": host, "USE": use, "HOME": str(tmp_path), "XDG_RUNTIME_DIR": programs.CWD}
        process = programs.start(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=programs.environment() | variables,
            bufsize=0,
            stdout=subprocess.PIPE,
            stderr=stack.enter_context((tmp_path / "log").open("w")),
            pass_fds=sockets,
            start_new_session=True,
        )
        stack.callback(lambda: print((tmp_path / "log").read_text()))
        stack.callback(kill_group, stack.enter_context(process))
        return process

    with ExitStack() as stack:
        yield start
    zkcoord.close_connections()


@pytest.fixture
def address(store, hosts, hosts_of):  # noqa: F811
    return hosts if store == "zookeeper" else hosts_of(store)


@pytest.fixture
def ask(address, root, capsys):
    """``ask(command)`` gives what a command knows of the test's path."""

    def ask(command):
        run([command, "--hosts", address, "--timeout", str(PATIENCE_S), "--json", root])
        return json.loads(capsys.readouterr().out)

    return ask


@pytest.mark.parametrize(("store", "use", "host", "naming"), ROWS)
def test_first_use(start, ask, address, hosts, root, tmp_path, store, use, host, naming):
    process = start(
        ZKCOORD_HOSTS=address if naming == "variable" else f"{hosts}{root}-unused",
        NAMING=naming,
        STORE=address,
        CLASS_PREFIX=CLASS_PREFIXES[store],
        USE_PATH=root,
    )
    assert select.select([process.stdout], [], [], PATIENCE_S)[0], "no work has begun"
    assert b"working\n" == process.stdout.readline()
    assert 1 == len(ask("holders"))

    process.terminate()

    assert b"ended\n" == process.communicate(timeout=PATIENCE_S)[0]
    has_exit_handler = use in ("lock", "semaphore") and host in ("script", "gevent")
    assert (143 if has_exit_handler else 0) == process.returncode
    assert not re.search("Traceback|ERROR|CRITICAL|SIGKILL", (tmp_path / "log").read_text())
    assert [] == ask("holders")
    if use == "scheduler":
        assert "done" in [attempt["state"] for attempt in ask("jobs")[0]["runs"]]

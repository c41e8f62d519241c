"""
What a developer does on Windows or macOS. On Linux other tests cover it, so pytest runs this file only if it is named.

ZKCOORD_TEST_STORES has URLs of Redis and SQL servers on 127.0.0.1, separated by spaces.
"""

import asyncio
import json
import os
import socket
import subprocess
import sys
import time
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import zkcoord
from tests.support.faults.link import Link
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import AcquireTimeoutError, ConnectionLostError, Coordinator, ZkLock, znodes
from zkcoord.cli.app import run
from zkcoord.recipes import LeaderElection, WorkQueue
from zkcoord.server import EmbeddedServer
from zkcoord.testing.installed import free_port

RECIPES = sorted(Path(__file__).parents[2].glob("recipes/[!_]*.py"))
URLS = {urlsplit(url).scheme: url for url in os.environ.get("ZKCOORD_TEST_STORES", "").split()}

#: The recipes' programs that run until Ctrl-C, with their exit codes.
ENDLESS = dict.fromkeys(["elect_a_leader", "share_shards", "share_work"], 0) | dict.fromkeys(
    ["follow_a_setting", "know_the_others", "number_the_workers", "register_a_service"], 130
)

#: Gives a program Ctrl-C once a socket is closed: on Windows, a test could send that only to its whole console.
INTERRUPTIBLE = """
import runpy, signal, socket, sys, threading
link = socket.create_connection(("127.0.0.1", int(sys.argv.pop(1))))
threading.Thread(target=lambda: (link.recv(1), signal.raise_signal(signal.SIGINT)), daemon=True).start()
"""


@contextmanager
def running(*words, program="from zkcoord.cli import main; sys.exit(main())", code=0):
    """Run a program during the block, which gets its first line. Ctrl-C must then end it with this exit code."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(PATIENCE_S)
        command = [sys.executable, "-c", INTERRUPTIBLE + program, str(listener.getsockname()[1]), *words]
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            try:
                with listener.accept()[0]:
                    yield process.stdout.readline()
                assert code == process.wait(PATIENCE_S), process.stdout.read()
            finally:
                process.kill()


def class_of(store):
    return {"zookeeper": "ZkLock", "redis": "RedisLock"}.get(store, "SqlLock")


@pytest.fixture(params=["zookeeper", "sqlite", *URLS])
def make_lock(request, zk_default, tmp_path):
    client = {"zookeeper": None, "sqlite": f"sqlite:///{tmp_path / 'locks.db'}", **URLS}[request.param]
    path = f"/{uuid.uuid4().hex}"
    return lambda front="": getattr(zkcoord, front + class_of(request.param))(
        path, client=client, timeout=PATIENCE_S
    )


def test_threads_take_turns(make_lock):
    tokens = []

    def work(_):
        with make_lock() as grant:
            before = list(tokens)
            time.sleep(0.002)
            tokens[:] = [*before, grant.token]

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(20)))

    assert 20 == len(set(tokens))
    assert sorted(tokens) == tokens


def test_a_task_waits_until_its_timeout_or_the_release(make_lock):
    async def wait(holder):
        with pytest.raises(AcquireTimeoutError):
            await make_lock("Async").acquire(timeout=1)
        asyncio.get_running_loop().call_later(0.1, holder.release)
        async with make_lock("Async") as grant:
            return grant.token

    with ThreadPoolExecutor(1) as pool:
        holder = pool.submit(make_lock().acquire).result()
        assert asyncio.run(wait(holder)) > holder.token


@pytest.mark.parametrize("store", ["zookeeper", *URLS])
def test_a_timeout_holds_on_a_silent_network(store, zk_hosts, request):
    url = URLS.get(store, f"//{zk_hosts}")
    port = urlsplit(url).port
    with ThreadPoolExecutor(1) as pool, Link(port) as link:
        client = url.replace(f":{port}", f":{link.port}")
        if store == "zookeeper":
            client = Coordinator(client.removeprefix("//"))
            request.addfinalizer(client.close)
        lock = getattr(zkcoord, class_of(store))(f"/{uuid.uuid4().hex}", client=client)
        pool.submit(lambda: lock.acquire(timeout=PATIENCE_S).release()).result()
        assert () == lock.queue()
        link.black_hole()

        # Sooner than a driver gives up by itself, which takes 5 s or more.
        error = pool.submit(lock.acquire, timeout=1).exception(4)

        assert isinstance(error, ConnectionLostError | AcquireTimeoutError)


@pytest.mark.parametrize("program", RECIPES, ids=lambda path: path.stem)
def test_the_program_of_each_recipe(program, zk_default):
    if program.stem not in ENDLESS:
        done = subprocess.run(
            [sys.executable, program], input="", capture_output=True, text=True, timeout=PATIENCE_S
        )
        assert (0, True, "") == (done.returncode, bool(done.stdout), done.stderr)
        return
    with running(program=f"runpy.run_path({str(program)!r})", code=ENDLESS[program.stem]) as line:
        assert line
        if program.stem == "share_work":
            with WorkQueue("/examples/mail") as queue:
                queue.put(b"welcome")
                wait_until(lambda: not queue.size())
        elif program.stem == "elect_a_leader":
            wait_until(LeaderElection("/examples/scheduler").leader)
        elif program.stem == "number_the_workers":
            wait_until(lambda: znodes.children("/examples/workers/0"))


@pytest.mark.parametrize(
    ("words", "shown"),
    [
        ("locks", "/shop/a"),
        ("locks --json", "/shop/a"),
        ("holders /shop/a", "billing"),
        ("why /shop/a", "billing"),
        ("tree", "shop"),
        ("top --once", "/shop/a"),
        ("sessions", "0x"),
        ("doctor", "127.0.0.1"),
        ("deadlocks", "deadlock"),
        ("elections", "no elections"),
        ("jobs", "job"),
        ("history", "no events"),
        ("--help", "lock-hold"),
    ],
)
def test_listing(words, shown, zk_default, capsys, caplog):
    with ZkLock("/shop/a", label="billing"):
        assert 0 == run(words.split())

    assert shown in "".join(capsys.readouterr())
    assert [] == caplog.messages


def test_a_file_of_credentials_is_read(zk_default, tmp_path):
    file = tmp_path / "auth"
    file.touch(0o600)
    file.write_text("digest:ada:secret\n")

    assert 0 == run(["locks", "--auth-file", str(file)])


def test_serve_lock_hold_and_the_exporter_work_together_until_ctrl_c():
    port, metrics = free_port(), free_port()
    at = f"--hosts=127.0.0.1:{port}"
    with running("serve", f"--port={port}"), running("lock-hold", at, "--json", "/a/锁") as held:
        assert "/a/锁" == json.loads(held)["path"]
        listed = subprocess.run([sys.executable, "-m", "zkcoord", "locks", at], capture_output=True)
        assert (0, b"") == (listed.returncode, listed.stderr)
        assert b"/a/" in listed.stdout
        with (
            running("exporter", at, f"--port={metrics}"),
            urllib.request.urlopen(f"http://127.0.0.1:{metrics}/metrics") as page,
        ):
            assert b"zkcoord_" in page.read()


def test_the_demo_survives_a_killed_holder(zk_default):
    words = "-m zkcoord demo --processes 2 --orders 4".split()

    done = subprocess.run([sys.executable, *words], capture_output=True, text=True)

    assert (0, "") == (done.returncode, done.stderr)
    assert "the lock moved on" in done.stdout


def test_a_server_has_its_port_alone_and_gets_it_back():
    with (
        EmbeddedServer() as server,
        Coordinator(server.hosts) as client,
    ):
        grant = ZkLock("/a", client=client).acquire(timeout=PATIENCE_S)
        with pytest.raises(OSError):
            EmbeddedServer(server.port).start()
        server.stop()
        server.start()
        grant.verify(timeout=PATIENCE_S)
        server.expire(client.session_id)
        assert grant.lost.wait(PATIENCE_S)


def test_run_works_or_says_what_it_needs(zk_default):
    command = [sys.executable, "-m", "zkcoord", "run", "/a", "--", "echo", "ran"]

    done = subprocess.run(command, capture_output=True, text=True)

    if sys.platform == "win32":
        assert "zkcoord: `zkcoord run` needs Linux or macOS: on Windows, use WSL\n" == done.stderr
        assert done.returncode
    else:
        assert (0, "ran\n", "") == (done.returncode, done.stdout, done.stderr)

"""The rows of `growth` for commands. Each fills a path, with as many as its docstring says, for several commands."""

import io
import os
import signal
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from tests.support.samples.members import identity
from tests.support.servers.zookeeper import free_port
from tests.support.waiting import wait_until
from tests.tools.bench.growth_library import STORES, ZOOKEEPER, Row, client_for, held, make
from tests.tools.bench.listings import _create_all, _record_a_run, filled
from zkcoord import recipes
from zkcoord.cli.app import run
from zkcoord.server import EmbeddedServer


def _run(words, codes=(0,)):
    errors = io.StringIO()
    with Path(os.devnull).open("w") as nowhere, redirect_stdout(nowhere), redirect_stderr(errors):
        code = run(words)
    assert code in codes, f"{words} ended with {code}: {errors.getvalue()[-1000:]}"


def command(line, code=0):
    """Return the part for a command line, in which PATH is the row's path."""

    def play(on):
        first, *rest = line.split()
        start = [first, "--hosts", on.hosts, "--timeout", "100"]
        _run([*start, *(word.replace("PATH", f"{on.path}-warm") for word in rest)], range(256))
        with on.step():
            _run([*start, *(word.replace("PATH", on.path) for word in rest)], [code])

    return play


def exporter(on):
    """Its start and one scrape."""
    for root, step in ((f"{on.path}-warm", nullcontext), (on.path, on.step)):
        port, scraped = free_port(), []

        def scrape(port=port, scraped=scraped):
            try:
                with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}/metrics") as answer:
                    scraped.append(answer.status)
            except OSError:
                return False
            os.kill(os.getpid(), signal.SIGTERM)
            return True

        threading.Thread(target=wait_until, args=(scrape, 100), daemon=True).start()
        with step():
            _run(
                [
                    "exporter",
                    root,
                    "--hosts",
                    on.hosts,
                    "--timeout=100",
                    f"--port={port}",
                    "--address=127.0.0.1",
                ]
            )
        assert [200] == scraped


def break_one(on):
    for root, step in ((f"{on.path}/1", nullcontext), (f"{on.path}/0", on.step)):
        with client_for(on.direct) as client:
            token = make("Lock", root, client).queue()[0].token
        with step():
            _run(["break", root, f"--token={token}", "-y", "--hosts", on.hosts])


def serve(on):
    """paths. The figures include the client, which does not pass the relay."""
    with EmbeddedServer() as server, client_for(f"127.0.0.1:{server.port}") as client:
        held("lock")(on, client)


def _commands(*lines, deadlocks=0):
    parts = {
        line.split()[0]: command(line, deadlocks * line.startswith("deadlocks"))
        for line in lines
        if line != "exporter"
    }
    return parts | {"exporter": exporter} if "exporter" in lines else parts


@contextmanager
def locks(hosts, path, size):
    """held locks"""
    with filled(hosts, path, "locks", size):
        yield


@contextmanager
def jobs(hosts, path, size):
    """jobs, of which the first has run"""
    with client_for(hosts) as client, ThreadPoolExecutor(4) as threads:
        recipes.once(f"{path}/0", slot="day", client=client)(lambda: None)()
        list(threads.map(lambda number: _record_a_run(f"{path}/{number}", client), range(1, size)))
    yield


@contextmanager
def places(hosts, path, size):
    """places of one reservation"""
    with client_for(hosts) as client:
        reservation = recipes.Reservation(f"{path}/0", places=1000, client=client)
        for number in range(size):
            assert reservation.try_acquire(f"order-{number}", ttl=600)
    yield


@contextmanager
def permits(hosts, path, size):
    """holders of one semaphore"""
    with client_for(hosts) as client, ExitStack() as stack:
        for _ in range(size):
            stack.callback(make("Semaphore", f"{path}/0", client, permits=size).acquire().release)
        yield


@contextmanager
def leaders(hosts, path, size):
    """elections"""
    with client_for(hosts) as client, ExitStack() as stack:
        for number in range(size):
            stack.enter_context(recipes.LeaderElection(f"{path}/{number}", client=client).lead())
        yield


@contextmanager
def work(hosts, path, size):
    """items and dead letters of a queue, and a tenth as many queues"""
    with client_for(hosts) as client:
        for number in range(1 + size // 10):
            with recipes.WorkQueue(f"{path}/{number}", client=client, max_attempts=1) as queue:
                queue.put_many([b"work"] * (1 if number else 2 * size))
                for _ in range(0 if number else size):
                    queue.claim().nack()
    yield


@contextmanager
def directories(hosts, path, size):
    """empty directories of locks"""
    with client_for(hosts) as client:
        client.client.ensure_path(path)
        for number in range(size):
            writes = client.client.transaction()
            writes.create(f"{path}/{number}")
            writes.create(f"{path}/{number}/member")
            writes.delete(f"{path}/{number}/member")
            writes.commit()
    yield


@contextmanager
def crowd(shape, hosts, path, size):
    """members of a shape: for each lock, its limit, and the marker and task of each member"""
    with client_for(hosts) as client:
        for number, (limit, members) in enumerate(shape(size)):
            client.client.create(f"{path}/{number}", identity(permits=limit) if limit else b"", makepath=True)
            nodes = [(f"{path}/{number}/x{marker}", _said(marker, task)) for marker, task in members]
            _create_all(client.client, nodes, ephemeral=True)
        yield


def _said(marker, task):
    thread = {"key": f"{task}/1" if "permit" in marker else task, "id": 1, "name": "MainThread"}
    return identity(host="host", boot="boot", pid=1, thread=thread, task=f"Task-{task}")


def _tasks(marker, name, count):
    return [(marker, f"{name}{number}") for number in range(count)]


_LOCK, _READ, _WRITE, _PERMIT = "-lock-", "-__READ__", "-__WRIT__", "-permit-"

#: In each, the holders of the first lock wait for the last one. The value says whether that is a deadlock.
_SHAPES = {
    "semaphore": (
        lambda n: [(None, _tasks(_LOCK, "w", 1)), (4, [*_tasks(_PERMIT, "t", n), *_tasks(_PERMIT, "w", 1)])],
        0,
    ),
    "readers": (
        lambda n: [
            (None, _tasks(_READ, "w", n // 2)),
            (None, _tasks(_READ, "r", n // 2) + _tasks(_WRITE, "w", n // 2)),
        ],
        0,
    ),
    "readers-stuck": (
        lambda n: [
            (None, _tasks(_LOCK, "w", 1) + _tasks(_LOCK, "r", n // 2)),
            (None, _tasks(_READ, "r", n // 2) + _tasks(_WRITE, "w", n // 2)),
        ],
        1,
    ),
    "semaphore-stuck": (
        lambda n: [
            (None, _tasks(_LOCK, "w", 1) + _tasks(_LOCK, "t", n // 3)),
            (n // 3, _tasks(_PERMIT, "t", n // 3) + _tasks(_PERMIT, "w", n)),
        ],
        1,
    ),
}


def crontab(times, option):
    def play(on):
        """lines"""
        with tempfile.TemporaryDirectory() as folder:
            for size, step in ((1, nullcontext), (on.size, on.step)):
                name = "# job: /cron/{0}\n" * (option == "--check")
                lines = (
                    f"{name}{times} work {{0}}\n".format(at, at % 60, at // 60 % 24) for at in range(size)
                )
                (file := Path(folder, "crontab")).write_text("CRON_TZ=Europe/Berlin\n" + "".join(lines))
                with step():
                    _run(["cron", *option.split(), str(file)])

    return play


_LISTS = ("locks PATH", "top PATH --once", "exporter")
_WAITS = ("why PATH/0 --root PATH", "deadlocks PATH")
_JOB = ("pause PATH/0 --for 1h", "resume PATH/0", "reschedule PATH/0 --slot hour", "forget PATH/0 -y")
_HOLDS = ("run PATH/new -- true", "elect PATH/leader -- true")

ROWS = {
    "locks": Row(100, STORES, _commands(*_LISTS, *_WAITS, "holders PATH/0", "doctor PATH", *_HOLDS), locks),
    "broken": Row(100, STORES, {"break": break_one}, locks),
    "serve": Row(100, ZOOKEEPER, {"": serve}),
    "znodes": Row(100, ZOOKEEPER, _commands("tree PATH", "sessions PATH", "history PATH"), locks),
    "jobs": Row(100, STORES, _commands("jobs PATH", "exporter", *_JOB), jobs),
    "places": Row(
        20,
        STORES,
        _commands(
            *_LISTS,
            "holders PATH/0",
            "gc PATH",
            "reserve PATH/0 me --for 1h --places 1000",
            "unreserve PATH/0 me",
        ),
        places,
    ),
    "permits": Row(20, STORES, _commands("holders PATH/0", *_WAITS, "resize PATH/0 1000"), permits),
    "revoked": Row(20, ZOOKEEPER, _commands("revoke PATH/0 -y"), permits),
    "leaders": Row(30, STORES, _commands("elections PATH"), leaders),
    "work": Row(100, ZOOKEEPER, _commands("queues PATH", "exporter", "dead PATH/0 --revive --all -y"), work),
    "directories": Row(200, ZOOKEEPER, _commands("gc PATH --older-than 0 --delete"), directories),
    "cron": Row(
        100,
        ZOOKEEPER,
        {
            "check": crontab("{1} {2} * * *", "--check"),
            "check-leap-day": crontab("{1} {2} 29 2 *", "--check"),
            "convert": crontab("{1} {2} * * 1-5", "--convert /cron/shop"),
        },
    ),
}
for _name, (_shape, _code) in _SHAPES.items():
    _parts = _commands("holders PATH/1", *_LISTS[1:], *_WAITS, deadlocks=_code)
    ROWS[f"crowd-{_name}"] = Row(300, ZOOKEEPER, _parts, partial(crowd, _shape))

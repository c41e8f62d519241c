"""Semaphores and read/write locks at the URL of each store: commands, processes, and what is stored."""

import json
import pickle
import signal
import sys
import time
from contextlib import ExitStack
from random import Random
from subprocess import PIPE

import pytest
import redis
import sqlalchemy

import zkcoord as library
from tests.support.servers.stores import queued
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, Prefixed, QueueConflictError
from zkcoord._stores.sql.url import engine_of
from zkcoord.cli.common import exit_codes


def make(url, kind, path, **options):
    store = "Redis" if url.startswith("redis") else "Sql"
    return getattr(library, store + kind)(path, **{"client": url, "lease": PATIENCE_S, **options})


def stored(url, prefix):
    """Return all keys or rows with a prefix."""
    if url.startswith("redis"):
        with redis.Redis.from_url(url) as one:
            is_cluster = one.info()["cluster_enabled"]
        with (redis.RedisCluster if is_cluster else redis.Redis).from_url(url) as client:
            return list(client.scan_iter(f"{prefix}:*"))
    engine = sqlalchemy.create_engine(
        engine_of(url.replace("+asyncpg", "")).url, poolclass=sqlalchemy.NullPool
    )
    with engine.connect() as connection:
        return connection.exec_driver_sql(f"SELECT name FROM {prefix}_zkcoord_locks").all()


def test_unused_ones_leave_nothing(url, path):
    prefix = f"p{path[1:9]}"
    client = Prefixed(url, prefix)
    pool, sides = (
        make(url, "Semaphore", path, permits=2, client=client),
        make(url, "ReadWriteLock", "/é", client=client),
    )
    with pool, pool:
        assert None is pool.try_acquire()
        waiting = in_thread(pool.acquire)
        queued(pool, 3)
        assert stored(url, prefix)
    waiting.result(PATIENCE_S).release()
    for _ in range(5):
        with sides.write, sides.read:
            pass
        with sides.read:
            pass
    assert [] == stored(url, prefix)


def test_path_can_change_its_kind_and_tokens_go_on_rising(url, path):
    locks = [
        make(url, "Lock", path),
        make(url, "ReadWriteLock", path).write,
        make(url, "Semaphore", path, permits=1),
    ]
    tokens = []
    for lock in locks * 3:
        with lock.try_acquire() as grant:
            tokens.append(grant.token)
    assert sorted(set(tokens)) == tokens


def test_limit_of_resize_needs_no_member_and_reserves_the_path(url, path):
    pool = make(url, "Semaphore", path, permits=None)
    pool.resize(2)
    pool.acquire(permits=2).release()
    assert (2, ()) == (pool.available(), pool.queue())
    with pytest.raises(QueueConflictError):
        make(url, "Lock", path).acquire()
    with make(url, "Lock", f"{path}2"), pytest.raises(QueueConflictError, match="a plain lock"):
        make(url, "Semaphore", f"{path}2", permits=None).resize(2)


def test_without_a_client_they_use_the_configured_store(url, path):
    pool = make(url, "Semaphore", path, permits=2, client=None)
    with pool.acquire(permits=2):
        assert 0 == make(url, "Semaphore", path, permits=2).available()


@pytest.mark.parametrize("url", ["redis", "sqlite"], indirect=True)
def test_pickles_name_no_private_module(url, path):
    pool, sides = make(url, "Semaphore", path, permits=2), make(url, "ReadWriteLock", f"{path}2")
    data = pickle.dumps([pool, sides, sides.read])
    assert b"leases" not in data
    copies = pickle.loads(data)
    with copies[0], copies[1].write, copies[2]:
        assert (1, ["write", "read"]) == (pool.available(), [one.kind for one in sides.read.queue()])


def test_redlock_has_neither():
    servers = [f"redis://127.0.0.1:{port}" for port in (1, 2, 3)]
    for kind, options in (("Semaphore", {"permits": 1}), ("ReadWriteLock", {})):
        with pytest.raises(ConfigError, match="need one server"):
            make("redis", kind, "/a", client=servers, **options)


# --- commands


@pytest.mark.parametrize("name", ["pool", "größe#@"])
def test_operators_see_holders_and_waiters_and_can_break_one(url, path, zkcoord, name):
    pool = make(url, "Semaphore", f"{path}/{name}", permits=2, label="export")
    first, second = pool.acquire(), pool.acquire()
    waiting = in_thread(pool.acquire)
    queued(pool, 3)

    members = json.loads(zkcoord("holders", pool.path, "--json")[1])
    assert [("permit", "export")] * 3 == [(one["kind"], one["label"]) for one in members]
    assert [first.token, second.token] == [one["token"] for one in members[:2]]
    assert [pool.path] == [one["path"] for one in json.loads(zkcoord("locks", path, "--json")[1])][:1]

    assert 0 == zkcoord("break", pool.path, "--token", str(second.token), "--yes")[0]
    assert [False, True, False] == [bool(one.lost_since) for one in pool.queue()]
    assert (False, False) == (second.release(), waiting.done())  # its permit is taken until its lease ends
    assert first.release()
    assert waiting.result(PATIENCE_S).release()


def test_resize_creates_a_semaphore_and_changes_it(url, path, zkcoord):
    for limit in (2, 4):
        assert (0, f"{path}: {limit} permits\n") == zkcoord("resize", path, str(limit))[:2]
        assert limit == make(url, "Semaphore", path, permits=None).available()
    reader = make(url, "ReadWriteLock", f"{path}2").read.acquire()
    code, _, said = zkcoord("resize", f"{path}2", "2")
    reader.release()  # not `with`: at its end, the command closes this process's locks
    assert (True, True) == (code > 0, "a read/write lock" in said)


@pytest.mark.system
def test_run_shares_them_with_programs(url, path, spawn):
    def code(*words):
        return spawn(url, "run", "--wait", "0", *words, "true").wait(PATIENCE_S)

    sides, pool = make(url, "ReadWriteLock", path), make(url, "Semaphore", f"{path}2", permits=3)
    with sides.read, pool:
        assert [0, exit_codes.BUSY] == [code(side, path) for side in ("--shared", "--exclusive")]
        assert [0, exit_codes.BUSY] == [code("--permits", count, pool.path) for count in ("2", "3/3")]
        waiter = spawn(url, "run", "--exclusive", path, "true")
        wait_until(lambda: 2 == len(sides.read.queue()))
    assert 0 == waiter.wait(PATIENCE_S)


# --- processes

WORK = """
import os, random, sys, time, zkcoord
store, url, path, kind, seed = sys.argv[1:]
random.seed(seed)
pool = getattr(zkcoord, store + "Semaphore")(path, permits=3, client=url, lease=1.5)
sides = getattr(zkcoord, store + "ReadWriteLock")(path, client=url, lease=1.5)
while True:
    weight = random.choice([1, 1, 2, 3] if kind == "permits" else [0, 0, 3])
    grant = pool.acquire(permits=weight) if kind == "permits" else (sides.write if weight else sides.read).acquire()
    began = time.monotonic()
    time.sleep(0.02)
    ended = time.monotonic()
    if grant.remaining():  # then it has trusted its grant all the time
        os.write(1, f"{began} {ended} {weight or 0.1}\\n".encode())
    grant.release()
"""


@pytest.mark.timing
@pytest.mark.system
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["permits", "read/write"])
def test_killed_and_paused_processes_never_make_too_many_holders(url, path, kind, tmp_path):
    random, log, store = Random(1), tmp_path / "holds", "Redis" if url.startswith("redis") else "Sql"

    def start():
        words = [sys.executable, "-c", WORK, store, url, path, kind, str(random.random())]
        process = stack.enter_context(programs.start(words, stdout=output, stderr=PIPE))
        stack.callback(process.kill)
        return process

    def goes_on():
        count = log.read_text().count("\n") + 8
        wait_until(lambda: log.read_text().count("\n") >= count)

    with log.open("a") as output, ExitStack() as stack:
        workers = [start() for _ in range(4)]
        for _ in range(2):
            goes_on()
            paused = random.choice(workers)
            paused.send_signal(signal.SIGSTOP)
            time.sleep(random.uniform(1.0, 3.0))
            paused.send_signal(signal.SIGCONT)
            goes_on()
            workers.pop(random.randrange(4)).kill()
            workers.append(start())
        goes_on()
        assert [None] * 4 == [one.poll() for one in workers]
    holds = [[*map(float, line.split())] for line in log.read_text().splitlines()]
    assert 3 >= max(
        sum(weight for began, ended, weight in holds if began <= at < ended) for at, _, _ in holds
    )

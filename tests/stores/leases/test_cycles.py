"""
A blocked or failed step leaves no reference cycle.

An error's traceback leads to the frames of all callers. So a cycle keeps the program's cursors until the next garbage
collection, and with them a closed SQLite file open across a fork, which loses rows.
"""

import asyncio
import gc
import inspect
import sqlite3
import sys
import traceback
import uuid
import weakref
from contextlib import ExitStack, closing, contextmanager
from functools import cache, partial
from types import FrameType

import pytest
from redis import VERSION as REDIS_PY

import zkcoord
from tests.support.checks.guest import ask, locked_table, new_user, url_of
from tests.support.faults.link import Link
from tests.support.plugins.runs import shared_server
from tests.support.servers.databases import Postgres, Redis
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import AcquireTimeoutError, ConfigError, ConnectionLostError, SqlLock
from zkcoord._runtime import clock
from zkcoord.recipes import AsyncRunOnce, RunOnce

pytestmark = pytest.mark.slow

#: What a call raises at each fault, and its timeout. A connection that is cut while it is idle is only replaced.
FAULTS = {
    "blocked": ((AcquireTimeoutError, ConnectionLostError), 0.1),
    "silent": ((AcquireTimeoutError, ConnectionLostError), 0.1),
    "down": ((AcquireTimeoutError, ConnectionLostError), 0.1),
    "refused": (ConfigError, PATIENCE_S),
    "cut": ((), PATIENCE_S),
}

#: Functions of drivers whose error is a cycle by itself. It may keep the pool's frames, but none of the program.
CYCLES_OF_DRIVERS = {"Connection.connect"}  # psycopg
if REDIS_PY < (8, 2):
    CYCLES_OF_DRIVERS.add("Connection._connect")
if REDIS_PY < (5, 0, 1):
    CYCLES_OF_DRIVERS.add("AbstractConnection.read_response")


@pytest.fixture(scope="module")
def server_of(started):
    return cache(shared_server()(started))


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def faults_of(link):
    return {"cut": link.restore, "down": link.close, "silent": link.black_hole}


@pytest.fixture
def redis(server_of, stack):
    server, user = server_of(Redis), uuid.uuid4().hex
    allow = partial(stack.enter_context(server.client()).execute_command, "ACL", "SETUSER", user)
    allow("on", ">secret", "~*", "&*", "+@all")
    link = stack.enter_context(Link(server.port))
    faults = faults_of(link) | {"refused": lambda: allow("-@all")}
    return "RedisLock", f"redis://{user}:secret@127.0.0.1:{link.port}", faults


@pytest.fixture
def postgres(server_of, stack):
    server = server_of(Postgres)
    RunOnce("/first", client=server.connect).run(id, slot="a")  # so that the tables are the administrator's
    user, link = new_user(server), stack.enter_context(Link(server.port))
    faults = faults_of(link) | {
        "refused": lambda: ask(server, f"REVOKE postgres FROM {user}"),
        "blocked": lambda: stack.enter_context(locked_table(server)),
    }
    return "SqlLock", url_of(server, "psycopg", user, link.port), faults


@pytest.fixture
def sqlite(tmp_path, stack):
    other = stack.enter_context(closing(sqlite3.connect(tmp_path / "app.db")))
    return "SqlLock", f"sqlite:///{tmp_path}/app.db", {"blocked": lambda: other.execute("BEGIN EXCLUSIVE")}


def collect_frames():
    gc.garbage.clear()
    gc.collect()
    return [one for one in gc.garbage if isinstance(one, FrameType)]


@contextmanager
def no_cycle_in(pool):
    """Run a block without the garbage collector, which must then find no frame of the pool."""
    gc.collect()
    gc.disable()
    try:
        yield
        gc.set_debug(gc.DEBUG_SAVEALL)
        for _ in range(10):  # a cleared frame comes back for ever if a cycle of ours holds it
            drivers = [one for one in collect_frames() if one.f_code.co_qualname in CYCLES_OF_DRIVERS]
            if not drivers:
                break
            while drivers:
                drivers.pop().clear()
        frames = (one for one in gc.garbage if isinstance(one, FrameType))
        assert [] == [one.f_code.co_qualname for one in frames if one.f_locals.get("self") is pool]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


class Cursor:
    """Stands for the variables of a program."""


async def done(result):
    return await result if inspect.isawaitable(result) else result


@pytest.mark.parametrize("front", ["", "Async"], ids=["threads", "asyncio"])
@pytest.mark.parametrize(
    ("store", "fault"),
    [
        ("sqlite", "blocked"),
        *(("postgres", fault) for fault in FAULTS),
        *(("redis", fault) for fault in FAULTS if fault != "blocked"),
    ],
)
def test_a_failed_call_keeps_no_variable(request, stack, store, fault, front):
    cls, url, faults = request.getfixturevalue(store)
    expected, timeout = FAULTS[fault]
    held, lock = (getattr(zkcoord, front + cls)(f"/{uuid.uuid4().hex}", client=url, lease=3) for _ in "ab")
    job = (AsyncRunOnce if front else RunOnce)("/job", client=url, busy="wait", timeout=timeout)
    pool, cursors = lock._renewer().pool, weakref.WeakSet()

    async def program(call, *, must_fail=True):
        """Call while an error is being handled, as an exit after a failed fence does."""
        cursors.add(cursor := Cursor())
        try:
            raise LookupError(cursor)
        except LookupError:
            try:
                result = await done(call())
            except expected:
                pass
            else:
                assert not (expected and must_fail)
                await done(getattr(result, "release", int)())
            assert sys.exception().__traceback__

    async def main():
        grant = await done(held.acquire(timeout=PATIENCE_S))
        with no_cycle_in(pool):
            faults[fault]()
            await program(partial(lock.acquire, timeout=timeout))
            await program(partial(lock.queue, timeout=timeout))
            await program(
                partial(job.run, done if front else id, slot="a"), must_fail=False
            )  # it may be "busy"
            await program(grant.release, must_fail=False)
            stack.close()
            wait_until(lambda: not pool.connections.checkouts)
            assert not cursors

    asyncio.run(main())


@pytest.mark.parametrize("front", ["", "Async"], ids=["threads", "asyncio"])
def test_loading_a_script_keeps_no_variable(server_of, redis, front):
    cls, url, _ = redis
    lock = getattr(zkcoord, front + cls)(f"/{uuid.uuid4().hex}", client=url)
    cursors = weakref.WeakSet()

    async def take(cursor):
        try:
            raise LookupError(cursor)  # in a thread, the context of NOSCRIPT
        except LookupError:
            grant = await done(lock.acquire(timeout=PATIENCE_S))
            await done(grant.release())

    def program():
        cursors.add(cursor := Cursor())  # on an event loop, the traceback of NOSCRIPT leads here
        asyncio.run(take(cursor))

    program()  # with a free connection, the next requests do not go to the pool's threads
    with server_of(Redis).client() as admin, no_cycle_in(lock._renewer().pool):
        admin.script_flush()
        program()
        assert not cursors


def test_a_failed_batch_leaves_no_cycle(redis):
    _, url, faults = redis
    lock = zkcoord.RedisLock("/batch", client=url)
    renewer, answers, batches = lock._renewer(), [], []
    lock.queue(timeout=PATIENCE_S)

    def step(connection):
        batches.append(connection.zkcoord_batch is not None)
        return renewer.store.holder(connection, name="/batch")

    with no_cycle_in(renewer.pool):
        faults["refused"]()
        for _ in range(50):
            renewer.pool.start_operation(
                step, clock.now() + PATIENCE_S, lambda error: answers.append(type(error))
            )
        wait_until(lambda: len(answers) == 50 and not renewer.pool.is_running)

    assert any(batches)
    assert {ConfigError} == set(answers)


@pytest.mark.parametrize("error", [NameError, ConfigError, OSError])
def test_the_error_of_a_connect_function_still_shows_its_line(error):
    def connect():
        raise error("in the program")

    with pytest.raises((error, ConnectionLostError)) as caught:
        SqlLock("/a", client=connect).queue(timeout=2)

    assert 'raise error("in the program")' in "".join(traceback.format_exception(caught.value))

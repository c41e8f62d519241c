"""What becomes of a writer's leftovers when a test, an event loop, a client or a process ends, and at a fork."""

import asyncio
import gc
import sys
import weakref
from contextlib import suppress

import pytest

from tests.recipes.rate_limit.conftest import usage, used
from tests.recipes.reservation.conftest import on
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import AcquireCancelledError, Coordinator, testing
from zkcoord._stores.zookeeper.coordinator.default import redirected
from zkcoord.recipes import AsyncRateLimit, RateLimit
from zkcoord.server import EmbeddedServer

HEAD = """
import asyncio, logging, multiprocessing, os, sys
from zkcoord.recipes import AsyncRateLimit, RateLimit

path = sys.argv[1]
"""

LAST_LINES = """
async def main():
    start = await AsyncRateLimit(path, 1000, per=600).acquire(weight=400)
    await start.settle(weight=50)

def surcharge():
    RateLimit(path, 1000, per=600).acquire().settle(weight=7)

child = multiprocessing.get_context("fork").Process(target=surcharge)
child.start()
child.join()
asyncio.run(main())
RateLimit(path, 1000, per=600).acquire(weight=400).settle(weight=100)
"""

FORK = """
limit = RateLimit(path, 1000, per=600)
settled = limit.acquire(weight=400)
inherited = limit.acquire(weight=400)
settled.settle(weight=10)
if os.fork() == 0:
    inherited.settle(weight=0)
    limit.acquire(weight=100).settle(weight=1)
    sys.exit()
assert os.wait()[1] == 0
"""

SILENT_STORE = """
from tests.support.faults.link import Link

link = Link(int(os.environ["ZKCOORD_HOSTS"].rpartition(":")[2])).__enter__()
start = RateLimit(path, 1000, per=600, client=f"redis://127.0.0.1:{link.port}").acquire(weight=400)
link.black_hole()
start.settle(weight=10)
"""

IN_ATOMIC = """
import django
from django.conf import settings
from django.db import connection, transaction

file = os.environ["ZKCOORD_HOSTS"].removeprefix("sqlite:///")
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": file}})
django.setup()
from zkcoord.recipes._rate_limit import writer
writer._MIN_REPLY_TIMEOUT_S = 10_000  # a wait for the write would hang this program

limit = RateLimit(path, 1000, per=600, client=connection)
start = limit.acquire()
with transaction.atomic():
    connection.cursor().execute(f'CREATE TABLE "{path}" (id INT)')
    start.settle(weight=70)
limit.acquire()
"""


def run(program, path):
    """Run a program to its end, and return what it has written to stderr."""
    ignored = "ignore:This process:DeprecationWarning"  # of a fork beside threads
    result = programs.run([sys.executable, "-W", ignored, "-c", HEAD + program, path])
    assert 0 == result.returncode, result.stderr
    return result.stderr


@pytest.mark.system
@pytest.mark.timing
@on("zookeeper", "redis", "postgres")
def test_a_settlement_in_the_last_line_is_stored(store, path):
    assert "" == run(LAST_LINES, path)
    assert {"main": 7 + 50 + 100} == used(path)


@pytest.mark.system
@pytest.mark.timing
@on("redis")
def test_a_forked_child_ends_and_settles_only_its_own_starts(store, path):
    assert "" == run(FORK, path)
    assert {"main": 10 + 400 + 1} == used(path)


@pytest.mark.system
@on("redis")
def test_a_program_ends_although_its_refund_gets_no_reply(store, path):
    run(SILENT_STORE, path)

    assert {"main": 400} == used(path)


@pytest.mark.system
@on("sqlite")
def test_a_surcharge_does_not_wait_for_its_callers_transaction(store, path):
    pytest.importorskip("django")
    run(IN_ATOMIC, path)

    assert {"main": 71} == used(path)


@on("zookeeper")
def test_a_surcharge_is_stored_before_its_client_closes_and_reported_after(store, path, caplog):
    with Coordinator(store) as coordinator:
        start = RateLimit(path, 100, per=600, client=coordinator).acquire(timeout=PATIENCE_S)
        start.settle(weight=60)
    assert "surcharge_lost" not in caplog.text
    start.settle(weight=70)

    assert {"main": 60} == used(path)
    assert "rate_limit.surcharge_lost" in caplog.text


async def settle(path):
    start = await AsyncRateLimit(path, 100, per=600).acquire(weight=60, timeout=PATIENCE_S)
    await start.settle(weight=10)


async def cancel(path):
    limit = AsyncRateLimit(path, 100, per=600)
    await limit.acquire(weight=10, timeout=PATIENCE_S)
    waiter = asyncio.create_task(limit.acquire(weight=100))
    await asyncio.to_thread(wait_until, lambda: usage(path).waiting_processes)
    waiter.cancel()
    with suppress(asyncio.CancelledError):
        await waiter


@on("zookeeper", "redis", "memory")
@pytest.mark.parametrize("test", [settle, cancel])
def test_a_users_test_meets_no_task_of_ours(store, path, test):
    testing.run(test(path))


@on("memory")
def test_a_users_test_still_meets_a_waiter_of_its_own(store, path):
    async def forget_a_waiter():
        await settle(path)
        return asyncio.create_task(AsyncRateLimit(path, 100, per=600).acquire(weight=100))

    with pytest.raises(testing.LeftBehindError, match="acquire") as raised:
        testing.run(forget_a_waiter())
    assert 1 == str(raised.value).count("still running")


@on("memory")
def test_a_loop_that_is_closed_by_hand_is_collected_in_silence(store, path, caplog):
    loop = asyncio.new_event_loop()
    loop.run_until_complete(settle(path))
    assert asyncio.all_tasks(loop)
    loop.close()
    reference = weakref.ref(loop)
    del loop

    wait_until(lambda: gc.collect() >= 0 and reference() is None)
    assert "" == caplog.text


def test_an_amendment_never_goes_to_a_later_default_server(path):
    """After a test with `zk_default`, the default is the user's real server again."""
    with EmbeddedServer() as of_the_test, EmbeddedServer() as real:
        with redirected(of_the_test.hosts):
            start = RateLimit(path, 10, per=600).acquire()

        with redirected(real.hosts):
            start.settle(weight=10)  # a surcharge, since that waits for the writer

            assert RateLimit(path, 10, per=600).try_acquire(weight=10) is True


def test_an_amendment_never_goes_from_the_fake_store_to_the_real_one(path, tmp_path):
    url = f"sqlite:///{tmp_path}/real.db"

    async def acquire_twice():
        limit = AsyncRateLimit(path, 10, per=600, client=url)
        return await asyncio.gather(limit.acquire(), limit.acquire())

    with testing.fake_store():
        start = RateLimit(path, 10, per=600, client=url).acquire()
        async_starts = asyncio.run(acquire_twice())

    start.settle(weight=10)  # surcharges, since they wait for the writer
    for async_start in async_starts:
        asyncio.run(async_start.settle(weight=10))

    assert [] == list(tmp_path.glob("real.db*"))


@on("zookeeper")
def test_closing_the_default_coordinator_ends_a_wait(store, path):
    async def close_while_waiting():
        limit = AsyncRateLimit(path, 1, per=600)
        await limit.acquire(timeout=PATIENCE_S)
        waiter = asyncio.create_task(limit.acquire())
        await asyncio.to_thread(wait_until, lambda: usage(path).waiting_processes)
        await asyncio.to_thread(Coordinator.of().close)
        await asyncio.wait_for(waiter, PATIENCE_S)

    with pytest.raises(AcquireCancelledError, match="closed"):
        asyncio.run(close_while_waiting())

"""The fake store under the tools that tests commonly use: frozen and moving clocks, mocks, and unittest."""

import asyncio
import sys
import unittest
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest

import zkcoord
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import AcquireTimeoutError, GrantLostError, Status
from zkcoord.recipes import AsyncLeaderElection, LeaderElection, RunOnce, once
from zkcoord.testing import fake_store

freezegun = pytest.importorskip("freezegun")
time_machine = pytest.importorskip("time_machine")

NIGHT = datetime(2020, 3, 1, 1, 30, tzinfo=UTC)


@contextmanager
def frozen(**options):
    # freezegun reads each attribute of each loaded module, and some of testcontainers' would connect to Docker.
    with freezegun.freeze_time(NIGHT, ignore=["testcontainers"], **options) as clock:
        yield clock.move_to


@contextmanager
def travelling(tick):
    with time_machine.travel(NIGHT, tick=tick) as clock:
        yield clock.move_to


@contextmanager
def patched():
    with mock.patch("time.time", return_value=NIGHT.timestamp()) as wall:
        yield lambda when: wall.configure_mock(return_value=when.timestamp())


CLOCKS = {
    "freezegun": lambda: frozen(real_asyncio=True),
    "freezegun, ticking": lambda: frozen(tick=True),
    "time-machine": lambda: travelling(False),
    "time-machine, ticking": lambda: travelling(True),
    "mock": patched,
}
KINDS = {
    "lock": lambda prefix, **options: getattr(zkcoord, f"{prefix}RedisLock")("/a", **options),
    "semaphore": lambda prefix, **options: getattr(zkcoord, f"{prefix}SqlSemaphore")(
        "/a", permits=1, **options
    ),
    "writer": lambda prefix, **options: getattr(zkcoord, f"{prefix}SqlReadWriteLock")("/a", **options).write,
}
each_clock = pytest.mark.parametrize("clock", CLOCKS.values(), ids=CLOCKS)
each_kind = pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)


@each_clock
@each_kind
def test_a_lock_is_held_whatever_the_date(zk_fake_store, make, clock):
    """A real store has its own clock, which the test does not move."""
    first = make("").acquire()
    with clock() as move_to:
        for days in (0, 9_000, -400):
            move_to(NIGHT + timedelta(days=days))
            assert make("", owner="other").try_acquire() is None
            assert [True] == [member.holds for member in zk_fake_store.queue("/a")]
        waiter = in_thread(make("", owner="other").acquire)
        assert first.release()
        second = waiter.result(PATIENCE_S)
    assert make("").try_acquire() is None
    assert (Status.HELD, True, True) == (second.status, second.token > first.token, second.release())


@each_clock
@each_kind
@pytest.mark.timing
def test_timeouts_end_and_losses_arrive(zk_fake_store, make, clock):
    async def main():
        async with make("Async"):
            with pytest.raises(AcquireTimeoutError):
                await make("Async", owner="other").acquire(timeout=0.1)
            zk_fake_store.lose("/a")
            await asyncio.Event().wait()

    with clock():
        with make(""), pytest.raises(AcquireTimeoutError):
            make("", owner="other").acquire(timeout=0.1)
        with pytest.raises(GrantLostError):
            asyncio.run(main())


@each_clock
@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_follows_the_date_and_tries_again(zk_fake_store, clock, is_async):
    def work(slot, attempt):
        assert attempt > 1
        return slot

    async def work_async(slot, attempt):
        return work(slot, attempt)

    ends = []
    options = {"slot_arg": "slot", "attempt": "attempt", "retry_delay": 0.05, "on_end": ends.append}
    job = once("/job", slot="CRON_TZ=UTC 30 1 * * *", **options)(work_async if is_async else work)
    call = (lambda: asyncio.run(job())) if is_async else job
    with clock() as move_to:
        assert ["2020-03-01T01:30Z", None] == [call(), call()]
        move_to(NIGHT + timedelta(days=1))
        assert "2020-03-02T01:30Z" == call()
        move_to(NIGHT - timedelta(days=1))
        assert "2020-02-29T01:30Z" == call()
    assert 3 == len(ends)


@each_clock
def test_an_election_stops(zk_fake_store, clock):
    async def main():
        async def lead(term):
            is_leading.set()
            await asyncio.Event().wait()

        election, is_leading = AsyncLeaderElection("/leader"), asyncio.Event()
        running = asyncio.create_task(election.run(lead))
        await is_leading.wait()
        await election.stop()
        await running

    with clock():
        with LeaderElection("/leader").lead():
            assert LeaderElection("/leader").leader() is not None
        asyncio.run(main())
    assert () == zk_fake_store.queue("/leader")


@each_kind
@pytest.mark.timing
def test_a_mock_of_sleep_sees_only_the_programs_calls(zk_fake_store, make):
    with (
        mock.patch("time.sleep", side_effect=AssertionError) as sleep,
        make(""),
        pytest.raises(AcquireTimeoutError),
    ):
        make("", owner="other").acquire(timeout=0.1)
    sleep.assert_not_called()


def run_tests(case):
    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromTestCase(case).run(result)
    assert (2, []) == (result.testsRun, [text for _, text in result.errors + result.failures])


def test_each_test_of_an_asyncio_test_case_starts_afresh(caplog):
    lock = zkcoord.AsyncRedisSemaphore("/a", permits=1)

    @once("/job", slot="1000d")
    async def job():
        return "done"

    class Tests(unittest.IsolatedAsyncioTestCase):
        async def asyncSetUp(self):
            self.enterContext(fake_store())

        async def test_one(self):
            assert ["done", None] == [await job(), await job()]
            left.append(await lock.try_acquire())

        test_two = test_one

    left = []
    run_tests(Tests)
    assert [0.0, 0.0] == [grant.remaining() for grant in left]
    assert "earlier test" not in caplog.text


@pytest.mark.parametrize("runner", ["unittest", "pytest"])
@pytest.mark.parametrize("kind", ["once", "RunOnce"])
def test_a_slot_that_an_earlier_test_has_done_is_reported(zk_fake_store, caplog, monkeypatch, kind, runner):
    def call():
        once("/job", slot="1000d")(int)() if kind == "once" else RunOnce("/job").run(id, slot="1000d")
        counts.append(caplog.text.count("probably by an earlier test"))

    class Tests(unittest.TestCase):
        def test_one(self):
            call()
            in_thread(call).result(PATIENCE_S)

        test_two = test_one

    counts = []
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    if runner == "unittest":
        run_tests(Tests)
    else:
        for name in ("one (setup)", "one (call)", "two (setup)", "two (call)"):
            monkeypatch.setenv("PYTEST_CURRENT_TEST", f"{kind}::{name}")
            call()
        monkeypatch.delenv("PYTEST_CURRENT_TEST")
    call()  # as in production
    assert [0, 0, 1, 2, 2] == counts


DJANGO = """
import zkcoord
from django.contrib.contenttypes.models import ContentType as Row
from django.db import connection, transaction
from django.test import TestCase
from zkcoord.recipes import once
from zkcoord.testing import fake_store

zkcoord.configure(client=connection)

@once("/write", slot="1000d", grant="grant")
@transaction.atomic
def write(grant):
    grant.fence(connection)
    return Row.objects.create(app_label="shop", model="a").model

@once("/count", slot="1000d")
async def count():
    return await Row.objects.filter(app_label="shop").acount()

class First(TestCase):
    def setUp(self):
        self.enterContext(fake_store())

    def test_function(self):
        assert ["a", None] == [write(), write()]

    async def test_coroutine_is_in_the_tests_transaction(self):
        await Row.objects.acreate(app_label="shop", model="b")
        assert 1 == await count()

class Second(First):
    pass
"""


@pytest.mark.system
@pytest.mark.parametrize("workers", ["1", "2"])
def test_under_djangos_runner(tmp_path, workers):
    databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
    (tmp_path / "settings.py").write_text(
        f"INSTALLED_APPS = ['django.contrib.contenttypes']\nDATABASES = {databases}"
    )
    (tmp_path / "test_shop.py").write_text(DJANGO)
    command = [sys.executable, "-m", "django", "test", "--settings=settings", "--parallel", workers]
    done = programs.run(command, cwd=tmp_path)
    assert (0, True, False) == (done.returncode, "Ran 4 tests" in done.stderr, "not run" in done.stderr), (
        done.stderr
    )

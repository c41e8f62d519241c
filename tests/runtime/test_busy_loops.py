"""
A busy event loop gives way to other threads. Starvation itself needs an idle core, so the benchmark measures that.

Here the loop's thread reports a made-up processor time, and its pauses are recorded.
"""

import asyncio
import gc
import selectors
import threading
import weakref
from contextlib import closing

import pytest

from tests.support.front_ends.fronts import lock_class
from tests.support.front_ends.loops import loops
from tests.support.waiting import PATIENCE_S
from zkcoord._runtime import busy_loops, clock
from zkcoord._runtime.loops import run_in_thread
from zkcoord._runtime.mutex import HAS_GIL
from zkcoord._runtime.tasks import OneShotEvent

pytestmark = pytest.mark.skipif(not HAS_GIL, reason="without a GIL, no loop starves a thread")


class Machine:
    """Stands in for the clock of `busy_loops`. Each check finds that 10 ms have passed."""

    def __init__(self):
        self.load = 1.0
        self.others_load = 0.0
        self.checks = 0
        self.pauses = []
        self._now = self._used_s = self._others_s = 0.0

    def now(self):
        return self._now

    def thread_cpu_s(self):
        return self._used_s

    def other_threads_cpu_s(self):
        return self._others_s

    def sleep(self, seconds):
        self.pauses.append(threading.current_thread())
        self._now += seconds
        self._others_s += seconds * self.others_load

    def work(self):
        self.checks += 1
        self._now += 0.01
        self._used_s += 0.01 * self.load


class ThreadClock(threading.local):
    """Other threads keep the real clock: one may run a loop that an earlier test has left."""

    chosen = clock

    def __getattr__(self, name):
        return getattr(self.chosen, name)


@pytest.fixture
def machine(monkeypatch):
    def work_and_check(self):
        if clocks.chosen is machine:
            machine.work()
        check(self)

    machine, clocks, check = Machine(), ThreadClock(), busy_loops._LoopMonitor._check
    clocks.chosen = machine
    monkeypatch.setattr(busy_loops, "clock", clocks)
    monkeypatch.setattr(busy_loops, "_SKIPPED_S", float("inf"))  # the loop's clock is the real one
    monkeypatch.setattr(busy_loops._LoopMonitor, "_check", work_and_check)
    return machine


async def until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await asyncio.sleep(0.001)


def is_checked():
    return id(asyncio.get_running_loop()) in busy_loops._monitors


@pytest.mark.parametrize("new_loop", list(loops()))
@pytest.mark.parametrize(
    ("load", "others_load", "pauses"),
    [(0.5, 1.0, [0]), (1.0, 0.0, [1]), (1.0, 1.0, [10, 11])],
    ids=["a loop with spare time", "no thread wants to run", "threads get a fifth at most"],
)
def test_pauses_of_a_check(machine, new_loop, load, others_load, pauses):
    async def main():
        busy_loops.yield_gil_while_busy(asyncio.get_running_loop())
        await until(lambda: machine.checks >= 3)

    machine.load, machine.others_load = load, others_load
    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())

    assert min(pauses) <= len(machine.pauses) / machine.checks <= max(pauses)


@pytest.mark.parametrize(
    ("load", "tasks", "pauses"),
    [(1.0, 126, range(99, 103)), (0.5, 126, range(99, 103)), (0.1, 126, [0]), (1.0, 20, [0])],
    ids=["tasks that compute", "on a shared core", "tasks that sleep", "a short batch"],
)
def test_tasks_pause_while_a_long_iteration_keeps_the_timer_from_running(machine, load, tasks, pauses):
    async def batch():
        for _ in range(tasks):
            machine.work()
            for _ in range(3):
                busy_loops.yield_gil_while_busy(asyncio.get_running_loop())
        return len(machine.pauses)

    machine.load = load

    assert asyncio.run(batch()) in pauses


def test_tasks_pause_less_often_if_a_pause_costs_a_turn_at_the_gil(machine, monkeypatch):
    async def batch():
        for _ in range(200):
            machine.work()
            busy_loops.yield_gil_while_busy(asyncio.get_running_loop())
        return 0.005 * len(machine.pauses) / machine.now()

    monkeypatch.setattr(busy_loops, "_PAUSE_S", 0.005)

    assert 0.05 < asyncio.run(batch()) <= 0.2


@pytest.mark.servers("embedded")
def test_a_pause_calls_nothing_that_a_detector_of_blocking_calls_replaces(run_script):
    printed = run_script("""
import threading, time
from zkcoord._runtime import clock
time.sleep = threading.Event.wait = None
until = clock.now() + 0.01
clock.sleep(0.01)
print(until <= clock.now())
""")
    assert "True\n" == printed


@pytest.mark.parametrize(
    "wait",
    [lambda: run_in_thread(int), lambda: OneShotEvent().wait_until(clock.now() + 1.0)],
    ids=["thread", "mail"],
)
def test_a_loop_gives_way_for_a_while_after_it_has_begun_to_wait(machine, monkeypatch, wait):
    async def main():
        waiting = asyncio.create_task(wait())
        await until(lambda: machine.pauses)
        waiting.cancel()
        await until(lambda: not is_checked())

    monkeypatch.setattr(busy_loops, "_LASTS_S", 0.05)
    asyncio.run(main())

    assert {threading.current_thread()} == set(machine.pauses)


@pytest.mark.fronts("threads")
def test_a_loop_gives_way_for_as_long_as_it_holds_a_lock(machine, monkeypatch, place):
    async def main():
        async with place.lock():
            pauses = len(machine.pauses)
            await until(lambda: len(machine.pauses) > pauses + 5)
        await until(lambda: not is_checked())

    place.locks = {place.cls: lock_class(f"Async{place.cls}")}
    monkeypatch.setattr(busy_loops, "_LASTS_S", 0.01)
    asyncio.run(main())


def test_a_loop_that_skips_its_sleeps_is_not_checked_all_through_them():
    class Selector(selectors.DefaultSelector):
        now, waits = 0.0, 0

        def select(self, timeout=None):
            self.now += timeout or 0
            self.waits += 1
            return super().select(0)

    async def main():
        busy_loops.yield_gil_while_busy(loop, ["a lock"])
        await asyncio.sleep(600)

    selector = Selector()
    with closing(asyncio.SelectorEventLoop(selector)) as loop:
        loop.time = lambda: selector.now
        loop.run_until_complete(main())

    assert selector.waits < 3000


def test_the_checks_keep_no_closed_loop_alive():
    async def main():
        busy_loops.yield_gil_while_busy(asyncio.get_running_loop(), ["a lock"])
        return weakref.ref(asyncio.get_running_loop())

    loop = asyncio.run(main())
    gc.collect()

    assert loop() is None

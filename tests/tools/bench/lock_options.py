"""
The cases for what a lock's ``until=`` and ``max_check_interval=`` cost. They run in the benchmark's own process.

The bounds are 2 % of a core for a thousand waiters, and twice the usual time for ``check()``.
"""

import asyncio
import threading
import time
from contextlib import ExitStack, suppress
from timeit import timeit

from tests.support.waiting import in_thread, wait_until
from tests.tools.bench.cases import Case, figure
from zkcoord import AcquireCancelledError, AsyncZkLock, Coordinator, ZkLock

WAITERS = 1_000


def share_of_a_core(seconds):
    """Return the percentage of a core that this process uses while the calling thread sleeps."""
    began_cpu_s = time.process_time()
    began = time.monotonic()
    time.sleep(seconds)
    return 100 * (time.process_time() - began_cpu_s) / (time.monotonic() - began)


def wait_in_threads(coordinator, path, events):
    def wait(event):
        with suppress(AcquireCancelledError):
            ZkLock(path, client=coordinator).acquire(until=event).release()

    return [in_thread(wait, event) for event in events]


def wait_in_tasks(coordinator, path, events):
    async def wait(event):
        with suppress(AcquireCancelledError):
            await (await AsyncZkLock(path, client=coordinator).acquire(until=event)).release()

    async def wait_all():
        await asyncio.gather(*map(wait, events))

    return [in_thread(asyncio.run, wait_all())]


#: What makes the events of so many waiters.
EVENTS = {
    "without until": lambda count: [None] * count,
    "one event": lambda count: [threading.Event()] * count,
    "an event each": lambda count: [threading.Event() for _ in range(count)],
}


def idle_crowd(lab, start_waiters, events, size):
    """Return samples of the CPU share while the waiters stand in the queue of a held lock."""
    path = lab.path()
    with Coordinator(lab.server.hosts, session_timeout=30.0) as coordinator:
        with ZkLock(path, client=coordinator):
            waiters = start_waiters(coordinator, path, events)
            wait_until(lambda: coordinator.client.exists(path).numChildren > len(events), 120.0)
            time.sleep(size.contended_s)
            samples = [share_of_a_core(size.contended_s) for _ in range(size.contended_rounds)]
            for event in filter(None, events):
                event.set()
        for waiter in waiters:
            waiter.result(120.0)
    return samples


def waiters_with_until(lab, subjects, size):
    count = min(WAITERS, size.most_waiters)
    return {
        f"{front}, {name}": {"% of a core": figure(idle_crowd(lab, start_waiters, make_events(count), size))}
        for _ in subjects
        for front, start_waiters in (("tasks", wait_in_tasks), ("threads", wait_in_threads))
        for name, make_events in EVENTS.items()
    }


def checks(lab, subjects, size):
    intervals = {"without an interval": None, "with an interval": 600.0} if subjects else {}
    count = 100 * size.cycles
    samples = {name: [] for name in intervals}
    with ExitStack() as stack:
        coordinator = stack.enter_context(Coordinator(lab.server.hosts, session_timeout=30.0))
        grants = {
            name: stack.enter_context(
                ZkLock(lab.path(), client=coordinator, max_check_interval=interval).acquire()
            )
            for name, interval in intervals.items()
        }
        for _ in range(size.rounds):
            for name, grant in grants.items():
                samples[name].append(1e9 * timeit(grant.check, timer=time.thread_time, number=count) / count)
    return {name: {"CPU ns": figure(times)} for name, times in samples.items()}


CASES = {
    "until": Case("1,000 waiters of one process, while nothing happens", ("zkcoord",), waiters_with_until),
    "check": Case("one check() of a grant, with and without max_check_interval", ("zkcoord",), checks),
}

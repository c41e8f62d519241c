"""
One process of the long run ``rate-ensemble``: ``python rate_caller.py HOSTS LOG CLOCK_AHEAD_S SEED``.

Its threads and tasks call rate limits until it is killed. Each start adds a `Start` to the log, as a line of JSON.
"""

import asyncio
import json
import logging
import os
import random
import sys
import threading
import time
import traceback
from contextlib import suppress
from typing import NamedTuple

import zkcoord
from zkcoord.recipes import AsyncRateLimit, RateLimit, RateLimitError, Window

SESSION_S = 2.0

#: The windows of each kind of limit. In "single", each start that is booked twice shows. A "quota" outlasts the run, so
#: its check needs no times. It has a new path each second, so that faults also strike while a record is created.
WINDOWS = {
    "single": {"main": Window(1, per=1.5)},
    "weighted": {"main": Window(8, per=2), "tokens": Window(1000, per=3)},
    "quota": {"main": Window(3, per=86400)},
}

#: Most waits are short, since only a call that lies wholly within a window proves that its start does.
TIMEOUTS_S = (0, 0, 0.3, 0.6, 5)

#: What a call may raise under faults.
EXPECTED_ERRORS = (RateLimitError, zkcoord.ConnectionLostError, zkcoord.AcquireCancelledError)


class Start(NamedTuple):
    """A call that has returned. All processes share the monotonic clock."""

    pid: int
    kind: str
    path: str
    weights: dict[str, int]
    called_at: float
    returned_at: float


class Call:
    """One random call of a rate limit of this kind."""

    def __init__(self, limit_class, kind):
        other_windows = dict(WINDOWS[kind])
        main = other_windows.pop("main")
        path = f"/rates/quota-{int(time.monotonic())}" if kind == "quota" else f"/rates/{kind}"
        self.limit = limit_class(path, main.count, per=main.per, also=other_windows)
        self.weights = {"main": 1}
        if kind == "weighted":
            self.weights["tokens"] = random.choice([1, 50, 400])
        self.timeout = random.choice(TIMEOUTS_S)
        self.cancel_after_s = random.choice([random.uniform(0, 0.02), random.uniform(0, 0.6), 60, 60])
        self._kind = kind
        self._called_at = time.monotonic()

    def log_start(self, log):
        path = self.limit.path
        start = Start(os.getpid(), self._kind, path, self.weights, self._called_at, time.monotonic())
        os.write(log, f"{json.dumps(start)}\n".encode())


def call_in_a_thread(kind, log):
    while True:
        call = Call(RateLimit, kind)
        cancelled = threading.Event()
        canceller = threading.Timer(call.cancel_after_s, cancelled.set)
        canceller.start()
        with suppress(*EXPECTED_ERRORS):
            call.limit.acquire(weight=call.weights, timeout=call.timeout, until=cancelled)
            call.log_start(log)
        canceller.cancel()
        time.sleep(random.uniform(0, 0.3))


async def call_in_a_task(kind, log):
    while True:
        call = Call(AsyncRateLimit, kind)
        with suppress(TimeoutError, *EXPECTED_ERRORS):
            async with asyncio.timeout(call.cancel_after_s):
                await call.limit.acquire(weight=call.weights, timeout=call.timeout)
                call.log_start(log)
        await asyncio.sleep(random.uniform(0, 0.3))


async def call_in_tasks(log):
    await asyncio.gather(*(call_in_a_task(kind, log) for kind in [*WINDOWS] * 2))


def exit_on_error(function, *arguments):
    """End the whole process after an unexpected error, so that the test sees it."""
    try:
        function(*arguments)
    except BaseException:
        traceback.print_exc()
        os._exit(1)


def main(hosts, log_path, clock_ahead_s, seed):
    time.time = lambda real=time.time: real() + int(clock_ahead_s)
    time.time_ns = lambda real=time.time_ns: real() + int(clock_ahead_s) * 10**9
    random.seed(seed)
    logging.disable(logging.CRITICAL)
    zkcoord.configure(hosts, session_timeout=SESSION_S)
    log = os.open(log_path, os.O_WRONLY | os.O_APPEND)
    for kind in [*WINDOWS] * 2:
        threading.Thread(target=exit_on_error, args=(call_in_a_thread, kind, log)).start()
    exit_on_error(asyncio.run, call_in_tasks(log))


if __name__ == "__main__":
    main(*sys.argv[1:])

"""
The program of the table in `timeouts`: ``probe FRONT...``, or ``probe holder FRONT...`` for the listeners' rival.

It forks a process for each front end and operation. Each one opens its connections, waits for the fault, and then does
its operation once. The test tells it what happens through files in the network's directory, which hold a time:

* ``planned``: when the fault will begin;
* ``struck``: when it has begun;
* ``usable``: when a new connection could use the store again;
* ``exit``.
"""

import asyncio
import gc
import itertools
import json
import logging
import os
import signal
import sys
import threading
import time
import traceback
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

import zkcoord
from tests.promises.network.clients import ALCHEMY, django_connection

HOSTS = "db-1,db-2"
LEASE_S = 10.0

#: The default timeout of a listing; and the timeout if the driver blocks, so that callers wait for each other.
TIMEOUT_S, BLOCKING_S = 10.0, 20.0

#: The timeout of whatever is not measured.
PATIENT_S = 120.0

#: How often a process looks at a file or a grant.
CHECK_S = 0.05


class Front(NamedTuple):
    """
    How a program runs and connects.

    Attributes:
        runs_on: ``threads``, ``tasks`` or ``gevent``.
        blocks: whether the driver stops all greenlets while it waits.
    """

    runs_on: str
    driver: str = "psycopg"
    blocks: bool = False
    has_django: bool = False

    @property
    def modules(self):
        """What it needs to have installed."""
        modules = [self.driver, *["gevent"] * (self.runs_on == "gevent"), *["django"] * self.has_django]
        return modules + ["psycogreen"] * (self.driver == "psycopg2" and not self.blocks)

    def prepare(self):
        """Patch and import in the order that makes the driver block or cooperate."""
        if self.blocks:
            import_module(self.driver)
        if self.runs_on == "gevent":
            import_module("gevent.monkey").patch_all()
        if "psycogreen" in self.modules:
            import_module("psycogreen.gevent").patch_psycopg()
        import_module(self.driver)

    def client(self, name):
        """Return a ``client=`` without any timeout, whose sessions have this name."""
        options = {"application_name": name, "target_session_attrs": "read-write"}
        if self.has_django:
            engine = "django.db.backends.postgresql"
            return django_connection(
                ENGINE=engine, HOST=HOSTS, USER="postgres", NAME="postgres", OPTIONS=options
            )
        query = "&".join(map("=".join, options.items()))
        return f"postgresql+{self.driver}://postgres@{HOSTS.replace(',', ':5432,')}:5432/postgres?{query}"


FRONTS = {
    "threads": Front("threads"),
    "tasks": Front("tasks"),
    "gevent": Front("gevent"),
    "gevent-psycogreen": Front("gevent", "psycopg2"),
    "gevent-django": Front("gevent", has_django=True),
    "blocking": Front("gevent", blocks=True),
    "blocking-psycopg2": Front("gevent", "psycopg2", blocks=True),
    "blocking-django": Front("gevent", blocks=True, has_django=True),
}


def told(what):
    """Wait for one of the test's files, and return its time."""
    while True:
        with suppress(FileNotFoundError, ValueError):
            return float(Path("..", what).read_text())
        time.sleep(CHECK_S)


def log(name, kind, **more):
    with open("events.log", "a") as events:
        events.write(json.dumps({"name": name, "kind": kind, "at": time.monotonic(), **more}) + "\n")


class Probe:
    """One cell. An operation calls `await_fault`, and returns once the store has served it after that."""

    def __init__(self, name, front):
        self.name, self._client = name, front.client(name)
        self._loop = asyncio.new_event_loop() if front.runs_on == "tasks" else None
        if self._loop:
            threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self._timeout_s = BLOCKING_S if front.blocks else TIMEOUT_S
        self._beats = []

    def acquire(self):
        """Three callers at once take a free lock each."""
        calls = [partial(self._lock_once, self._make("SqlLock", number)) for number in range(3)]
        self._before_and_after_fault(calls)

    def renewal(self):
        """The first renewal is due half a second into the fault."""
        lock = self._make("SqlLock", lease=LEASE_S)
        self._call(lock.queue, timeout=PATIENT_S)
        log(self.name, "ready")
        time.sleep(max(0, told("planned") + 0.5 - LEASE_S / 3 - time.monotonic()))
        grant = self._call(lock.acquire, timeout=PATIENT_S)
        log(self.name, "holds")
        struck_at = self.await_fault()
        while time.monotonic() + (left_s := grant.remaining()) < struck_at + LEASE_S:
            assert left_s > 0, "the lock is lost"
            time.sleep(CHECK_S)

    def listing(self):
        """`queue`, `available` and `resize` run at once."""
        permits = self._make("SqlSemaphore", "permits", permits=None)
        self._call(permits.resize, 2, timeout=PATIENT_S)
        methods = self._make("SqlLock").queue, permits.available, partial(permits.resize, 2)
        self._before_and_after_fault([partial(self._call, method) for method in methods])

    def listener(self):
        """A waiter listens for the release, which `hold` sends as soon as the store is usable."""
        waiter = Caller(self._call, self._make("SqlLock").acquire, timeout=PATIENT_S)
        log(self.name, "ready")
        self.await_fault()
        waiter.result()

    def await_fault(self):
        struck_at = told("struck")
        self._beats.append(time.monotonic())
        threading.Thread(target=self._beat, daemon=True).start()
        return struck_at

    def run(self, operation):
        error = ""
        try:
            getattr(self, operation)()
        except (zkcoord.ZkCoordError, AssertionError) as failure:
            traceback.print_exc()
            error = repr(failure)
        beats = [*self._beats, time.monotonic()]
        frozen_s = max((later - earlier for earlier, later in itertools.pairwise(beats)), default=0)
        log(self.name, "ended", error=error, frozen_s=frozen_s)
        told("exit")

    def _beat(self):
        while True:
            self._beats.append(time.monotonic())
            time.sleep(CHECK_S)

    def _before_and_after_fault(self, calls):
        for _ in range(5):  # so that several connections are open
            at_once(calls, timeout=PATIENT_S)
        log(self.name, "ready")
        self.await_fault()
        at_once(calls, timeout=self._timeout_s)

    def _make(self, kind, suffix="lock", **options):
        lock_class = getattr(zkcoord, "Async" * bool(self._loop) + kind)
        return lock_class(f"/{self.name}/{suffix}", client=self._client, **options)

    def _lock_once(self, lock, timeout):
        self._call(self._call(lock.acquire, timeout=timeout).release)

    def _call(self, method, *arguments, **options):
        answer = method(*arguments, **options)
        return asyncio.run_coroutine_threadsafe(answer, self._loop).result() if self._loop else answer


class Caller:
    """Calls a function in a thread or greenlet of its own."""

    def __init__(self, function, *arguments, **options):
        self._error = None
        self._thread = threading.Thread(target=self._run, args=[partial(function, *arguments, **options)])
        self._thread.start()

    def result(self):
        self._thread.join()
        if self._error:
            raise self._error

    def _run(self, call):
        try:
            call()
        except Exception as error:
            self._error = error


def at_once(calls, timeout):
    for caller in [Caller(call, timeout=timeout) for call in calls]:
        caller.result()


OPERATIONS = "acquire", "renewal", "listing", "listener"


def hold(*fronts):
    """Hold the listeners' locks. No fault reaches this process, which has no connection meanwhile."""
    url = "postgresql://postgres@primary/postgres"
    locks = [zkcoord.SqlLock(f"/{front}/listener/lock", client=url, lease=600) for front in fronts]
    grants = [lock.acquire(timeout=PATIENT_S) for lock in locks]
    zkcoord.SqlSemaphore("/tables", permits=None, client=url).resize(1, timeout=PATIENT_S)
    assert zkcoord.close_connections(PATIENT_S)
    log("holder", "ready")
    told("usable")
    for grant in grants:
        grant.release()


def main(*fronts):
    # Import once for all processes, as with gunicorn's --preload; but no driver.
    for module in [*ALCHEMY.split(), "django.db.models", "gevent.monkey", "gevent.events"]:
        with suppress(ImportError):
            import_module(module)
    for name in "SqlSemaphore", "AsyncSqlSemaphore":
        getattr(zkcoord, name)("/unused", permits=1, client="sqlite:///unused.db")
    assert not {"psycopg", "psycopg2"} & sys.modules.keys()
    gc.freeze()
    for child in [fork(run_front, name) for name in fronts]:
        os.waitpid(child, 0)


def run_front(name):
    FRONTS[name].prepare()
    children = [fork(run_cell, name, operation) for operation in OPERATIONS]
    told("exit")
    for child in children:
        os.kill(child, signal.SIGKILL)  # one that is frozen would handle no other
        os.waitpid(child, 0)


def run_cell(front, operation):
    logging.basicConfig(format=f"%(asctime)s {front}/{operation} %(message)s")
    Probe(f"{front}/{operation}", FRONTS[front]).run(operation)


def fork(function, *arguments):
    if (child := os.fork()) == 0:
        function(*arguments)
        os._exit(0)
    return child


if __name__ == "__main__":
    hold(*sys.argv[2:]) if sys.argv[1] == "holder" else main(*sys.argv[1:])

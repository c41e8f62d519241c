"""
A program as the manual writes it, for `test_first_uses`. It is also gunicorn's application, and has its hooks.

Its work prints "working", lasts until the process has handled SIGTERM, and prints "ended".
"""

import os

if os.environ["HOST"] == "gevent":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import signal
import sys
import threading
import time
from contextlib import contextmanager, suppress

import zkcoord
from zkcoord import recipes

HOST, USE, NAMING, STORE, PREFIX, PATH = (
    os.environ[name] for name in ("HOST", "USE", "NAMING", "STORE", "CLASS_PREFIX", "USE_PATH")
)
ASYNC = "Async" if HOST == "asyncio" else ""

#: One step of the work. After the first, the process is idle, so that gevent runs the handler in its hub.
STEP_S = 0.1

options, workers = {}, []
if NAMING == "configure":
    zkcoord.configure(STORE)
elif NAMING == "client":
    options["client"] = zkcoord.Coordinator(STORE) if PREFIX == "Zk" else STORE


@contextmanager
def reported():
    try:
        os.write(1, b"working\n")
        yield
    finally:
        os.write(1, b"ended\n")


def is_over(term):
    if USE == "election":
        return term.lost.is_set()
    if USE == "scheduler":
        return scheduler._stopped.is_set()
    return any(not worker.alive for worker in workers)


def work(term=None):
    time.sleep(STEP_S)
    with reported():
        while not is_over(term):
            time.sleep(STEP_S)


async def work_async(term=None):
    with reported():
        while not is_over(term):
            await asyncio.sleep(STEP_S)


if USE == "lock":
    lock = getattr(zkcoord, f"{ASYNC}{PREFIX}Lock")(PATH, **options)
elif USE == "semaphore":
    lock = getattr(zkcoord, f"{ASYNC}{PREFIX}Semaphore")(PATH, permits=1, **options)
elif USE == "election":
    election = getattr(recipes, f"{ASYNC}LeaderElection")(PATH, **options)
else:
    job = recipes.once(PATH, slot="1s", **options)(work_async if ASYNC else work)
    scheduler = getattr(recipes, f"{ASYNC}Scheduler")(job)


def main():
    if USE == "election":
        signal.signal(signal.SIGTERM, lambda *_: election.stop())
        election.run(work)
    elif USE == "scheduler":
        signal.signal(signal.SIGTERM, lambda *_: scheduler.stop())
        scheduler.run()
    else:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        with lock:
            work()


async def main_async():
    loop = asyncio.get_running_loop()
    if USE == "election":
        loop.add_signal_handler(signal.SIGTERM, election.stop)
        await election.run(work_async)
    elif USE == "scheduler":
        loop.add_signal_handler(signal.SIGTERM, scheduler.stop)
        await scheduler.run()
    else:
        loop.add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
        with suppress(asyncio.CancelledError):
            async with lock:
                await work_async()


def application(environ, start):
    with lock:
        work()
    start("204 No Content", [])
    return []


def post_worker_init(worker):
    workers.append(worker)
    if USE == "election":
        threading.Thread(target=election.run, args=[work], daemon=True).start()
    elif USE == "scheduler":
        scheduler.start()


def worker_exit():
    if USE == "election":
        election.stop()
    elif USE == "scheduler":
        scheduler.stop()


if __name__ == "__main__":
    if ASYNC:
        asyncio.run(main_async())
    else:
        main()

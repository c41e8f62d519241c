"""
A service with two workers: ``python pool_service.py HOSTS FRONT HANDLER``. Its items end with its stdin.

It prints ``began`` for each item, and ``stopping`` once its pool begins no more.
"""

import sys

# Taken before gevent's patch. A greenlet that reports could be running when the signal comes, and would swallow it.
from _thread import start_new_thread
from time import sleep

if sys.argv[2] == "gevent":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import os
import select
import signal

from zkcoord import configure
from zkcoord.recipes import AsyncWorkQueue, WorkQueue


def report_begin():
    sleep(0.1)
    os.write(1, b"began\n")


def work(item):
    # Under gevent, a signal interrupts whichever greenlet runs: say it only once this one waits.
    start_new_thread(report_begin, ())
    select.select([0], [], [])


async def work_in_task(item):
    os.write(1, b"began\n")
    while not select.select([0], [], [], 0)[0]:
        await asyncio.sleep(0.02)


def report_stop(queue):
    while not (pools := list(queue._process_state.pools)):
        sleep(0.01)
    while not pools[0]._stopped.is_set():
        sleep(0.1)
    os.write(1, b"stopping\n")


async def serve(queue):
    async with queue:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, queue.stop)
        await queue.run(work_in_task, workers=2)


def main(hosts, front, handler):
    configure(hosts=hosts, session_timeout=60)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    queue = (AsyncWorkQueue if front == "asyncio" else WorkQueue)("/q", max_attempts=1)
    start_new_thread(report_stop, (queue,))
    if front == "asyncio":
        return asyncio.run(serve(queue))
    signal.signal(signal.SIGTERM, lambda *_: queue.stop() if handler == "stop" else sys.exit(3))
    with queue:
        queue.run(work, workers=2)


if __name__ == "__main__":
    main(*sys.argv[1:])

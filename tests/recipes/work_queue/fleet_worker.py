"""
A consumer with three workers: ``python fleet_worker.py FOLDER WAY HOSTS PATH LOG``, on the zkcoord of that folder.

`WAY` is ``claim`` for loops over that, or ``threads`` or ``asyncio`` for ``run``. Each line of the log has an item's
data, its token, and two times between which its claim was valid. TERM stops a pool.
"""

import asyncio
import os
import signal
import sys
import threading
import time
from contextlib import suppress

sys.path.insert(0, sys.argv[1])

import zkcoord
from zkcoord.recipes import AsyncWorkQueue, WorkQueue

FOLDER, WAY, HOSTS, PATH, LOG = sys.argv[1:]
WORKERS, WORK_S = 3, 0.05


def note(item, began):
    ended = time.monotonic()
    item.check()
    os.write(log, f"{item.data.decode()} {item.token} {began} {ended}\n".encode())


def work(item):
    began = time.monotonic()
    time.sleep(WORK_S)
    note(item, began)


async def work_in_task(item):
    began = time.monotonic()
    await asyncio.sleep(WORK_S)
    note(item, began)


def claim_forever(queue):
    while True:
        with suppress(zkcoord.GrantLostError, zkcoord.ConnectionLostError), queue.claim() as item:
            work(item)


async def serve():
    async with AsyncWorkQueue(PATH) as queue:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, queue.stop)
        await queue.run(work_in_task, workers=WORKERS)


assert zkcoord.__file__.startswith(FOLDER)
zkcoord.configure(hosts=HOSTS, session_timeout=4.0)
log = os.open(LOG, os.O_WRONLY | os.O_APPEND)
if WAY == "asyncio":
    asyncio.run(serve())
else:
    with WorkQueue(PATH) as shared:
        if WAY == "threads":
            signal.signal(signal.SIGTERM, lambda *_: shared.stop())
            shared.run(work, workers=WORKERS)
        else:
            for _ in range(WORKERS - 1):
                threading.Thread(target=claim_forever, args=(shared,), daemon=True).start()
            claim_forever(shared)

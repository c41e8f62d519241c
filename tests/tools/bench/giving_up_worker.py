"""
One crowd that gives up: ``python giving_up_worker.py FOLDER KIND HOSTS PATH``, on the zkcoord of that folder.

It holds the lock. On the command ``WAY N SECONDS``, N tasks wait for it and give up; the answer has the figures.
With ``kazoo`` for the folder, they are threads on kazoo's recipes.
"""

import asyncio
import json
import logging
import os
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from kazoo.client import KazooClient
from kazoo.exceptions import CancelledError, KazooException, LockTimeout

PERMITS = 4

#: Longest wait for the grant after the crowd has gone, in seconds.
NEXT_GRANT_S = 15.0


def timeout_of(way, number, seconds):
    """``scattered`` waiters leave within a second, and not in the order of the queue."""
    return {"timeout": seconds, "scattered": seconds + number * 0.618 % 1, "cancel": None}[way]


class Own:
    def __init__(self, folder, kind, hosts, path):
        sys.path.insert(0, folder)
        import zkcoord

        assert Path(zkcoord.__file__).is_relative_to(folder), f"{zkcoord.__file__} is not in {folder}"
        options = {"client": zkcoord.Coordinator(hosts), "on_lost": "signal"}
        both = partial(zkcoord.AsyncZkReadWriteLock, path, **options)
        self._make = {
            "lock": lambda _: zkcoord.AsyncZkLock(path, **options),
            "read-write": lambda number: both().read if number % 10 else both().write,
            "readers": lambda number: both().read if number else both().write,
            "semaphore": lambda _: zkcoord.AsyncZkSemaphore(path, permits=PERMITS, **options),
        }[kind]
        self._expected = zkcoord.AcquireTimeoutError, asyncio.CancelledError
        self._run = asyncio.Runner().run
        self._held = [
            self._run(self._make(0).acquire()) for _ in range(PERMITS if kind == "semaphore" else 1)
        ]

    def give_up(self, way, count, seconds):
        """Return how many waiters have ended with another error than they should."""

        async def wait(number):
            try:
                await self._make(number).acquire(timeout=timeout_of(way, number, seconds))
            except BaseException as error:
                return isinstance(error, self._expected)

        async def crowd():
            tasks = [asyncio.create_task(wait(number + 1)) for number in range(count)]
            if way == "cancel":
                await asyncio.sleep(seconds)
                for task in tasks:
                    task.cancel()
            return count - (await asyncio.gather(*tasks)).count(True)

        return self._run(crowd())

    def hand_over(self):
        """Release the lock and acquire it again. Return how many grants were lost."""
        lost = sum(not self._run(grant.release()) for grant in self._held)
        with suppress(TimeoutError):
            self._run(self._make(0).acquire(timeout=NEXT_GRANT_S))
        return lost


class Kazoo:
    def __init__(self, kind, hosts, path):
        self._client = client = KazooClient(hosts)
        client.start()
        self._session = client.client_id
        self._make = {
            "lock": lambda _: client.Lock(path),
            "read-write": lambda number: (client.ReadLock if number % 10 else client.WriteLock)(path),
            "readers": lambda number: (client.ReadLock if number else client.WriteLock)(path),
            "semaphore": lambda _: client.Semaphore(path, max_leases=PERMITS),
        }[kind]
        self._held = [self._make(0) for _ in range(PERMITS if kind == "semaphore" else 1)]
        for lock in self._held:
            lock.acquire()

    def give_up(self, way, count, seconds):
        def wait(number, lock):
            try:
                ended.append(not lock.acquire(timeout=timeout_of(way, number, seconds)))
            except KazooException as error:
                ended.append(isinstance(error, LockTimeout | CancelledError))

        ended, locks = [], [self._make(number + 1) for number in range(count)]
        threads = [threading.Thread(target=wait, args=one, daemon=True) for one in enumerate(locks)]
        for thread in threads:
            thread.start()
        if way == "cancel":
            time.sleep(seconds)
            for lock in locks:
                lock.cancel()
        for thread in threads:
            thread.join()
        return count - ended.count(True)

    def hand_over(self):
        with suppress(KazooException):
            for lock in self._held:
                lock.release()
            self._make(0).acquire(timeout=NEXT_GRANT_S)
        return len(self._held) * (self._client.client_id != self._session)


def resident_kb(key):
    """Not ``ru_maxrss``, which begins at the parent's peak."""
    return int(Path("/proc/self/status").read_text().partition(f"{key}:")[2].split()[0])


def main(folder, *where):
    logging.disable(logging.ERROR)
    subject = Kazoo(*where) if folder == "kazoo" else Own(folder, *where)
    print(json.dumps(["ready", 0.0]), flush=True)
    way, count, seconds = input().split()
    before_kb, before_s, began = resident_kb("VmRSS"), time.process_time(), time.monotonic()
    wrong = subject.give_up(way, int(count), float(seconds))
    gone = time.monotonic()
    lost = subject.hand_over()
    figures = {
        "CPU ms each": 1e3 * (time.process_time() - before_s) / int(count),
        "KB each": (resident_kb("VmHWM") - before_kb) / int(count),
        "other errors": wrong,
        "lost grants": lost,
        "s until all are gone": gone - began,
        "s to the next grant": time.monotonic() - gone,
    }
    print(json.dumps([figures, 0.0]), flush=True)
    os._exit(0)  # a flooded server would not answer the end of the session


if __name__ == "__main__":
    main(*sys.argv[1:])

"""
A worker process: ``python -m tests.tools.bench.worker SUBJECT HOSTS PATH``. A command a line in; out, as JSON, its
answer and the CPU seconds that it took.

    cycle N            seconds of each of N cycles
    contend S          [taken, given back] of each hold within S seconds, on the clock that all processes share
    many N             seconds of each of N cycles, each on a lock of its own
    join N             seconds until N threads or tasks have taken the same lock, all at once
    crowd N            the same, and whether a lock that was held meanwhile was lost
    tasks N            seconds until N tasks have taken a lock each, and for how long they have blocked their loop
    queue N            have N threads wait for the lock that this worker holds; answers when all stand in line
    drain N            give it back, and let N of them take it in turn; answers CPU seconds, seconds, and
                       bytes sent and received
    held N S           hold N locks for S seconds; answers CPU and bytes sent a second, and how old the proof
                       of life was
    busy C S           hold the lock through calls of C seconds that keep the GIL, for S seconds; answers the least
                       time that the grant had left
    waits S H          [asked, taken] of each hold of H seconds within S seconds
    turns T S H        T threads want the lock for S seconds, and hold it for about H; answers [asked, taken, given
                       back, released] of each hold, for each thread
    requests T S H P   the same on free locks, with a new object each time, after a pause of P on average
    share P T S        T threads take one of P permits for S seconds; answers the requests, and the `waits` of each
    keep N, let_go     take N locks; release one of them, and answer when that began
    want N, granted    have a thread wait for each of those; answer when the next one has got its lock
    renew N S          hold N leases for S seconds; answers the share of a core, and how many were lost
"""

import ctypes
import json
import os
import random
import resource
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count as numbers
from queue import SimpleQueue
from typing import Any
from unittest.mock import patch

from tests.tools.bench.subjects import SUBJECTS, Own, OwnAsync, Subject


def cpu_s() -> float:
    """CPU seconds of this process so far."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


def wire_bytes(subject: Subject) -> tuple[int, int]:
    """Bytes that its connection has sent and received so far, as the kernel counts them; zeros where it does not."""
    connection = subject.client._connection._socket if subject.client is not None else None
    if connection is None or not hasattr(socket, "TCP_INFO"):
        return 0, 0
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 192)
    return struct.unpack_from("=QQ", info, 120) if len(info) >= 136 else (0, 0)  # tcpi_bytes_acked, _received


class Line:
    """Threads that wait for one lock, in the order in which they came."""

    def __init__(self, subject: Subject) -> None:
        self._subject = subject
        self._holder = subject.make(subject.path)
        self._holder.__enter__()
        self._left = 0
        self._counted = threading.Lock()
        self._enough = threading.Event()
        self._over = threading.Event()

    def queue(self, count: int) -> None:
        """Let so many threads wait."""
        threading.stack_size(256 * 1024)
        for number in range(count):
            threading.Thread(target=self._wait, daemon=True).start()
            while number % 50 == 49 and self._length() < number:  # not all at once
                time.sleep(0.01)
        while self._length() < count + 1:
            time.sleep(0.05)

    def drain(self, count: int) -> list[float]:
        """Let so many of them through."""
        self._left = count
        cpu, began, (sent, received) = cpu_s(), time.perf_counter(), wire_bytes(self._subject)
        self._holder.__exit__(None, None, None)
        self._enough.wait(300)
        took = time.perf_counter() - began
        now_sent, now_received = wire_bytes(self._subject)
        return [cpu_s() - cpu, took, now_sent - sent, now_received - received]

    def _length(self) -> int:
        assert self._subject.client is not None
        stat = self._subject.client.exists(self._subject.path)
        return 0 if stat is None else int(stat.numChildren)

    def _wait(self) -> None:
        with self._subject.make(self._subject.path):
            with self._counted:
                self._left -= 1
                is_last = self._left == 0
            if is_last:
                self._enough.set()
                self._over.wait()  # nobody behind gets it any more


class Worker:
    """Carries the commands out."""

    def __init__(self, subject: Subject) -> None:
        self._subject = subject
        self._line: Line | None = None
        self._kept: list[Any] = []
        self._granted: SimpleQueue[float] = SimpleQueue()
        self._threads = ThreadPoolExecutor(32)
        self._numbers = numbers()

    def cycle(self, count: str) -> Any:
        return self._subject.cycle(int(count))

    def contend(self, seconds: str) -> Any:
        found = []
        end = time.monotonic() + float(seconds)
        with_lock = self._subject
        while time.monotonic() < end:
            with with_lock.lock:
                taken = time.monotonic_ns()
                given = time.monotonic_ns()
            found.append([taken, given])
        return found

    def busy(self, call_s: str, seconds: str) -> float:
        lock: Any = self._subject.lock
        grant, end = lock.acquire(), time.monotonic() + float(seconds)
        least_s: float = grant.remaining()
        while least_s and time.monotonic() < end:
            ctypes.PyDLL(None).usleep(int(float(call_s) * 1e6))  # keeps the GIL, and needs no processor
            least_s = min(least_s, grant.remaining())
        grant.release()
        return least_s

    def share(self, permits: str, threads: str, seconds: str) -> Any:
        from zkcoord._stores.redis import participants as redis
        from zkcoord._stores.sql import participants as sql

        subject: Any = self._subject
        subject.lock, sent = subject.make(subject.path, int(permits)), []

        def counted(send: Any) -> Any:
            return lambda *arguments: sent.append(None) or send(*arguments)

        with (
            patch.object(redis, "_run", counted(redis._run)),
            patch.object(sql, "_run", counted(sql._run)),
            ThreadPoolExecutor(int(threads)) as pool,
        ):
            waits = list(pool.map(lambda _: self.waits(seconds, "0.01"), range(int(threads))))
        return [len(sent), waits]

    def waits(self, seconds: str, hold_s: str) -> Any:
        found, end = [], time.monotonic() + float(seconds)
        while (asked := time.monotonic()) < end:
            with self._subject.lock:
                found.append([asked, time.monotonic()])
                time.sleep(float(hold_s))
        return found

    def turns(self, threads: str, seconds: str, hold_s: str) -> Any:
        locks = [self._subject.make(self._subject.path) for _ in range(int(threads))]
        return self._in_threads(locks.__getitem__, int(threads), float(seconds), float(hold_s), 0.0)

    def requests(self, threads: str, seconds: str, hold_s: str, pause_s: str) -> Any:
        def new_lock(thread: int) -> Any:
            return self._subject.make(f"{self._subject.path}-{thread}/{next(self._numbers) % 500}")

        return self._in_threads(new_lock, int(threads), float(seconds), float(hold_s), float(pause_s))

    def _in_threads(
        self, lock_of: Callable[[int], Any], threads: int, seconds: float, hold_s: float, pause_s: float
    ) -> Any:
        def repeat(thread: int) -> Any:
            holds = []
            while not holds or holds[-1][2] < end:
                if pause_s:
                    time.sleep(random.uniform(0, 2 * pause_s))
                asked = time.monotonic()
                with lock_of(thread):
                    taken = time.monotonic()
                    if hold_s:
                        time.sleep(hold_s * random.uniform(0.8, 1.2))
                    given = time.monotonic()
                holds.append([asked, taken, given, time.monotonic()])
            return holds

        end = time.monotonic() + seconds
        return list(self._threads.map(repeat, range(threads)))

    def keep(self, count: str) -> None:
        self._kept = self._locks(count)
        for lock in self._kept:
            lock.__enter__()

    def let_go(self) -> float:
        began = time.monotonic()
        self._kept.pop().__exit__(None, None, None)
        return began

    def want(self, count: str) -> None:
        def wait(lock: Any) -> None:
            with lock:
                taken = time.monotonic()
            self._granted.put(taken)

        for lock in self._locks(count):
            threading.Thread(target=wait, args=(lock,), daemon=True).start()

    def granted(self) -> float:
        return self._granted.get(timeout=60)

    def renew(self, count: str, seconds: str) -> Any:
        grants = [lock.acquire() for lock in self._locks(count)]
        time.sleep(float(seconds) / 3)  # until all are being renewed
        cpu = cpu_s()
        time.sleep(float(seconds))
        return [(cpu_s() - cpu) / float(seconds), sum(not grant.remaining() for grant in grants)]

    def _locks(self, count: str) -> list[Any]:
        return [self._subject.make(f"{self._subject.path}-{number}") for number in range(int(count))]

    def many(self, count: str) -> Any:
        locks = self._locks(count)
        found = []
        for lock in locks:
            began = time.perf_counter()
            with lock:
                pass
            found.append(time.perf_counter() - began)
        return found

    def join(self, count: str) -> Any:
        return self._subject.join(int(count))

    def crowd(self, count: str) -> Any:
        other: Any = self._subject.make(f"{self._subject.path}-held")
        grant = other.acquire()
        return [self.join(count), not grant.release()]

    def tasks(self, count: str) -> Any:
        assert isinstance(self._subject, OwnAsync)
        return self._subject.tasks(int(count))

    def queue(self, count: str) -> Any:
        self._line = Line(self._subject)
        self._line.queue(int(count))
        return True

    def drain(self, count: str) -> Any:
        assert self._line is not None
        return self._line.drain(int(count))

    def held(self, count: str, seconds: str) -> Any:
        subject = self._subject
        assert isinstance(subject, Own)
        grants = [
            subject.make(f"{subject.path}-{number}").acquire()  # type: ignore[attr-defined]
            for number in range(int(count))
        ]
        session_s = subject.coordinator.session_timeout
        time.sleep(session_s / 2)  # until what is done once for each hold is done
        cpu, end, least = cpu_s(), time.monotonic() + float(seconds), float("inf")
        sent, _ = wire_bytes(subject)
        while time.monotonic() < end:
            least = min(least, grants[0].remaining())
            time.sleep(0.02)
        used = (cpu_s() - cpu) / float(seconds)
        sent_s = (wire_bytes(subject)[0] - sent) / float(seconds)
        most = session_s - max(0.1, session_s / 50)
        return {
            "core": used,
            "sent_s": sent_s,
            "least_left_s": least,
            "most_left_s": most,
            "session_s": session_s,
        }


def main(name: str, hosts: str, path: str) -> None:
    """Serve until the input ends."""
    subject = SUBJECTS[name](hosts, path)
    worker = Worker(subject)
    print(json.dumps(["ready", cpu_s()]), flush=True)
    for line in sys.stdin:
        command, *arguments = line.split()
        cpu = cpu_s()
        answer = getattr(worker, command)(*arguments)
        print(json.dumps([answer, cpu_s() - cpu]), flush=True)
    if worker._line is not None:
        os._exit(0)  # with threads that wait
    subject.close()


if __name__ == "__main__":
    main(*sys.argv[1:])

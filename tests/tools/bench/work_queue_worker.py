"""
One consumer: ``python work_queue_worker.py FOLDER WAY HOSTS PATH``, on the zkcoord of that folder.

`WAY` is ``run``, ``claim`` for a loop over that, or ``kazoo``. Each line of its input calls a method of `Consumer`.
"""

import json
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

from giving_up_worker import resident_kb
from kazoo.client import KazooClient


class Consumer:
    def __init__(self, way, hosts, path):
        self._way, self._path, self._waits = way, path, []
        if way == "kazoo":
            self._client = KazooClient(hosts)
            self._client.start()
        else:
            client = import_module("zkcoord").Coordinator(hosts)
            self._queue = import_module("zkcoord.recipes").WorkQueue(path, client=client)
            self._queue.size()

    def _loop(self, work, count=sys.maxsize):
        if self._way == "kazoo":
            queue = self._client.LockingQueue(self._path)  # it holds one item at a time
            for _ in range(count):
                work(queue.get())
                queue.consume()
        else:
            for _ in range(count):
                with self._queue.claim() as item:
                    work(item.data)

    def start(self, workers, work_ms):
        """Work in the background. An item's data is the time at which it was put."""

        def work(data):
            self._waits.append(time.time() - float(data))
            time.sleep(work_ms / 1e3)

        def run():
            self._queue.run(lambda item: work(item.data), workers=workers)

        for target in [run] if self._way == "run" else [lambda: self._loop(work)] * workers:
            threading.Thread(target=target, daemon=True).start()

    def waits(self):
        """Return how long each item has waited, of those since the last call."""
        found, self._waits = self._waits, []
        return found

    def do(self, count):
        self._loop(len, count)

    def first(self, threads):
        """Claim one item in each thread."""
        with ThreadPoolExecutor(threads) as pool:
            self._held = list(pool.map(lambda _: self._queue.claim(), range(threads)))

    def size(self):
        return {"threads": threading.active_count(), "MB at most": resident_kb("VmHWM") / 1e3}


def main(folder, *arguments):
    sys.path.insert(0, folder)
    consumer = Consumer(*arguments)
    print(json.dumps(["ready", 0.0]), flush=True)
    for line in sys.stdin:
        name, *numbers = line.split()
        before_s = time.process_time()
        answer = getattr(consumer, name)(*map(int, numbers))
        print(json.dumps([answer, time.process_time() - before_s]), flush=True)
    os._exit(0)  # the threads never end


if __name__ == "__main__":
    main(*sys.argv[1:])

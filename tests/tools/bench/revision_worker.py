"""
A worker on the zkcoord of another folder: ``python revision_worker.py FOLDER WAY HOSTS PATH``.

It answers ``cycle N`` and ``contend S`` as `tests.tools.bench.worker` does; ``new N`` cycles with a new lock object
each time. It uses only what every release has; on Redis and SQL, every release from the second on.
"""

import asyncio
import json
import sys
import time
from pathlib import Path

from kazoo.client import KazooClient


def main(folder: str, way: str, hosts: str, path: str) -> None:
    sys.path.insert(0, folder)
    import zkcoord

    assert Path(zkcoord.__file__).is_relative_to(folder), f"{zkcoord.__file__} is not in {folder}"
    kind = getattr(zkcoord, "RedisLock" if way == "on redis" else "SqlLock" if "://" in hosts else "ZkLock")
    if way == "on kazoo":
        client = KazooClient(hosts)
        client.start()
    else:
        client = zkcoord.Coordinator(hosts) if kind is zkcoord.ZkLock else hosts

    def in_thread(count: int, is_new: bool) -> list[float]:
        lock, took = kind(path, client=client), []
        for _ in range(count):
            began = time.perf_counter()
            with kind(path, client=client) if is_new else lock:
                pass
            took.append(time.perf_counter() - began)
        return took

    async def in_task(count: int, is_new: bool) -> list[float]:
        lock, took = zkcoord.AsyncZkLock(path, client=client), []
        for _ in range(count):
            began = time.perf_counter()
            async with zkcoord.AsyncZkLock(path, client=client) if is_new else lock:
                pass
            took.append(time.perf_counter() - began)
        return took

    def contend(seconds: float) -> list[list[int]]:
        lock, holds, end = kind(path, client=client), [], time.monotonic() + seconds
        while time.monotonic() < end:
            with lock:
                holds.append([time.monotonic_ns(), time.monotonic_ns()])
        return holds

    print(json.dumps(["ready", 0.0]), flush=True)
    with asyncio.Runner() as runner:
        for line in sys.stdin:
            (command, amount), before_s = line.split(), time.process_time()
            if command == "contend":
                answer = contend(float(amount))
            elif way == "asyncio":
                answer = runner.run(in_task(int(amount), command == "new"))
            else:
                answer = in_thread(int(amount), command == "new")
            print(json.dumps([answer, time.process_time() - before_s]), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

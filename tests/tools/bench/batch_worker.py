"""One batch job, with the arguments ``SUBJECT acquire|try ADDRESS PATH COUNT``. Prints its figures as JSON."""

import asyncio
import json
import logging
import sys
import time
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path

import zkcoord
from tests.tools.bench.giving_up_worker import resident_kb

LOCKS = {"zkcoord": "AsyncZkLock", "RedisLock": "AsyncRedisLock", "SqlLock": "AsyncSqlLock"}
PEER_CONNECTIONS = 30

#: Tasks that have not ended after so many seconds count as failed.
LONGEST_S = 40.0


@asynccontextmanager
async def own_cycle(subject, way, address):
    async def cycle(path):
        lock = getattr(zkcoord, LOCKS[subject])(path, client=client)
        grant = await (lock.try_acquire() if way == "try" else lock.acquire())
        if grant is None:
            return "skipped"
        return "done" if await grant.release() else "failed"

    async with zkcoord.Coordinator(address) if subject == "zkcoord" else nullcontext(address) as client:
        yield cycle


@asynccontextmanager
async def peer_cycle(way, address):
    import redis.asyncio

    async def cycle(path):
        lock = client.lock(path, timeout=10)
        if not await lock.acquire(blocking=way != "try"):
            return "skipped"
        await lock.release()
        return "done"

    pool = redis.asyncio.BlockingConnectionPool.from_url(address, max_connections=PEER_CONNECTIONS)
    async with redis.asyncio.Redis.from_pool(pool) as client:
        yield cycle


async def gather(cycle, path, count):
    async def handle(number):
        with suppress(Exception):  # not kept, since its traceback would count as memory
            results[number] = await cycle(f"{path}/{number}")

    results = ["failed"] * count
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.gather(*map(handle, range(count)), return_exceptions=True), LONGEST_S)
    return results


async def measure(subject, way, address, path, count):
    connected = peer_cycle(way, address) if subject == "redis-py" else own_cycle(subject, way, address)
    async with connected as cycle:
        await gather(cycle, f"{path}/warm-up", PEER_CONNECTIONS)  # no figure includes imports or connecting
        Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM, the peak of resident memory
        before_kb, before_s = resident_kb("VmRSS"), time.process_time()
        results = await gather(cycle, path, count)
        return {
            "CPU ms each": 1e3 * (time.process_time() - before_s) / count,
            "KB each": (resident_kb("VmHWM") - before_kb) / count,
            "skipped": results.count("skipped"),
            "failed": results.count("failed"),
        }


if __name__ == "__main__":
    logging.disable(logging.ERROR)
    print(json.dumps(asyncio.run(measure(*sys.argv[1:5], int(sys.argv[5])))))

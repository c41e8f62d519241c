"""The process of the case ``timer-crowd``: many short jobs that are due at one moment. Prints its figures as JSON."""

import asyncio
import json
import math
import os
import sys
import threading
import time
from functools import partial, wraps

from zkcoord.recipes import AsyncScheduler, Scheduler, once

#: Seconds that it waits for the runs.
LONGEST_S = 120.0


def jobs(url, path, count, planned, ends, is_async):
    """Return one job for each tenant. A run adds its end to `ends`, once that is recorded and the lock released."""

    def plain(tenant): ...

    async def task(tenant): ...

    slot = time.strftime("*-*-* %H:%M:%S UTC", time.gmtime(planned))
    bill = once(f"{path}/{{tenant}}", slot=slot, client=url)(task if is_async else plain)

    def counted(tenant):
        bill(tenant)
        ends.append(time.time())

    async def counted_task(tenant):
        await bill(tenant)
        ends.append(time.time())

    return [partial(wraps(bill)(counted_task if is_async else counted), tenant) for tenant in range(count)]


async def measure(kind, url, path, count):
    # The jobs must be known by then. A few others run earlier, so that no figure includes imports or connecting.
    planned, ends, is_async = math.ceil(time.time() + 5 + count * 0.004), [], kind == "AsyncScheduler"
    functions = jobs(url, f"{path}/warm-up", 10, planned - 2, [], is_async)
    functions += jobs(url, path, count, planned, ends, is_async)
    if is_async:
        await AsyncScheduler(*functions).start()
    else:
        Scheduler(*functions).start()
    await asyncio.sleep(planned - 0.2 - time.time())
    used_s, threads = time.process_time(), 0
    while len(ends) < count and time.time() < planned + LONGEST_S:
        await asyncio.sleep(0.05)
        threads = max(threads, threading.active_count())
    figures = {
        "ran": len(ends),
        "CPU ms a run": 1e3 * (time.process_time() - used_s) / len(ends),
        "s until the last": max(ends) - planned,
        "most threads": threads,
    }
    print(json.dumps(figures), flush=True)
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(measure(*json.loads(sys.argv[1])))

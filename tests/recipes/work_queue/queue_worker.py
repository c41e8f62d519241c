"""
A consumer of a work queue that notes what it does, and one that is about to sleep.

``python -m tests.recipes.work_queue.queue_worker HOSTS PATH SESSION_S HANG_AT FRONT``

``ready`` is written when it is about to claim, ``claim DATA ATTEMPT TOKEN`` when it has an item, ``done DATA ATTEMPT
TOKEN`` when the work is done, before that is acknowledged, and ``lost DATA ATTEMPT TOKEN`` if that came too late. With
its item number `HANG_AT` it does nothing any more, and waits to be killed. It ends with its stdin.

It works on a thread or, with ``asyncio`` as its `FRONT`, in a task.
"""

import asyncio
import sys
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, Coordinator, GrantLostError
from zkcoord.recipes import AsyncItem, AsyncWorkQueue, Item, WorkQueue


def note(what: str, item: Item | AsyncItem) -> None:
    print(what, item.data.decode(), item.attempt, item.token, flush=True)


def asleep(queue: Any) -> int:
    """Return how many calls of ``claim`` are asleep."""
    lines = queue._process_state.finder.waiters._claimers_by_group.copy().values()
    return sum(bool(one.woken._waiting) and not one.woken.is_set() for line in lines for one in line[:])


def when_asleep(queue: Any) -> Future[Any]:
    """Begin to claim, and return when that is asleep, with its watches armed."""
    waiting = in_thread(lambda: queue.claim(timeout=PATIENCE_S))
    wait_until(lambda: asleep(queue))
    return waiting


async def work_in_a_task(queue: AsyncWorkQueue, hang_at: int) -> None:
    async def work() -> None:
        count = 0
        await queue.size()
        print("ready", flush=True)
        while True:
            try:
                async with await queue.claim() as item:
                    note("claim", item)
                    if hang_at == (count := count + 1):
                        await asyncio.Event().wait()
                    note("done", item)
            except GrantLostError:
                note("lost", item)

    working = asyncio.create_task(work())
    await asyncio.to_thread(sys.stdin.read)
    await queue.close()
    with suppress(AcquireCancelledError):
        await working


def main(hosts: str, path: str, session_s: float, hang_at: int, front: str) -> None:
    with Coordinator(hosts, session_timeout=session_s) as coordinator:
        if front == "asyncio":
            return asyncio.run(
                work_in_a_task(AsyncWorkQueue(path, client=coordinator, name="worker"), hang_at)
            )
        queue = WorkQueue(path, client=coordinator, name="worker")

        def work() -> None:
            count = 0
            queue.size()
            print("ready", flush=True)
            while True:
                try:
                    with queue.claim() as item:
                        note("claim", item)
                        if hang_at == (count := count + 1):
                            threading.Event().wait()
                        note("done", item)
                except GrantLostError:  # a busy machine has cost it its session
                    note("lost", item)

        working = in_thread(work)
        sys.stdin.read()
        queue.close()
        assert isinstance(working.exception(30.0), AcquireCancelledError)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], float(sys.argv[3]), int(sys.argv[4]), sys.argv[5])

"""Runs a pool of either front end in the background, with a plain function."""

import asyncio
import inspect
import threading

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord.recipes import AsyncWorkQueue, WorkQueue


def result_of(call):
    """Return the result of a method of either front end."""

    async def wait():
        return await call

    return asyncio.run(wait()) if inspect.isawaitable(call) else call


class Running:
    """A call of ``run``. With asyncio, the function runs on a thread that its task waits for, unless `is_raw`."""

    def __init__(self, front, client, function, *, workers=1, path="/q", is_raw=False, **options):
        self.queue = (WorkQueue if front == "threads" else AsyncWorkQueue)(path, client=client, **options)
        self._loop = None
        self.left = None  # the names of the pool's threads or tasks that have outlived it

        def with_threads():
            before = set(threading.enumerate())
            self.queue.run(function, workers=workers)
            names = [one.name for one in set(threading.enumerate()) - before]
            self.left = [name for name in names if name.endswith(path)]

        async def with_tasks():
            self._loop = asyncio.get_running_loop()
            await self.queue.run(function if is_raw else on_thread, workers=workers)
            self.left = [one.get_name() for one in asyncio.all_tasks() - {asyncio.current_task()}]

        async def on_thread(item):
            call = in_thread(function, item)
            while not call.done():
                await asyncio.sleep(0.005)
            return call.result()

        self.call = in_thread(with_threads) if front == "threads" else in_thread(asyncio.run, with_tasks())

    def begin_stop(self):
        """Call ``stop`` as a signal handler does that ignores the result."""
        self.queue.stop(0)

    def stop(self):
        has_ended = result_of(self.queue.stop(PATIENCE_S))
        self.call.result(PATIENCE_S)
        return has_ended

    def close(self, timeout):
        closing = self.queue.close(timeout=timeout)
        if self._loop is not None:
            asyncio.run_coroutine_threadsafe(closing, self._loop).result(PATIENCE_S)

    @property
    def is_watching(self):
        return any(pool._idle_pool_queue.is_watching for pool in list(self.queue._process_state.pools))


class Gate:
    """A function that returns when the test says so."""

    def __init__(self):
        self.items = []
        self._opened = threading.Event()
        self.open = self._opened.set

    def __call__(self, item):
        self.items.append(item)
        assert self._opened.wait(2 * PATIENCE_S)

    def wait_for(self, count):
        wait_until(lambda: len(self.items) >= count)

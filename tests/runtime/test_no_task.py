"""An Async class in a coroutine that no asyncio task runs, as under Twisted, names that cause."""

import asyncio
from contextlib import closing
from threading import Event

import pytest

from zkcoord import AsyncZkLock, ConfigError
from zkcoord._runtime.loops import run_in_thread
from zkcoord._runtime.tasks import OneShotEvent
from zkcoord.recipes import AsyncLeaderElection, AsyncRunOnce


async def slow_connect():
    """It is still running when it is awaited. One that has finished needs no task."""
    may_end = Event()
    try:
        await run_in_thread(may_end.wait)
    finally:
        may_end.set()


CALLS = {
    "lock": lambda path, client: AsyncZkLock(path, client=client).acquire(),
    "election": lambda path, client: AsyncLeaderElection(path, client=client).run(asyncio.sleep),
    "job": lambda path, client: AsyncRunOnce(path, client=client).run(asyncio.sleep, slot="day"),
    "any wait": lambda path, client: OneShotEvent().wait_until(None),
    "first connect": lambda path, client: slow_connect(),
}


@pytest.mark.servers("embedded")
@pytest.mark.parametrize("has_loop", [False, True])
@pytest.mark.parametrize("call", CALLS)
def test_error_names_the_missing_task(coordinator, path, call, has_loop):
    errors = []

    async def use():
        await CALLS[call](path, coordinator)

    def drive():
        try:
            list(use().__await__())
        except (ConfigError, RuntimeError) as error:
            errors.append(error)

    if has_loop:
        with closing(asyncio.new_event_loop()) as loop:
            loop.call_soon(drive)
            loop.run_until_complete(asyncio.sleep(0))
    else:
        drive()
    assert "no such task runs this code. Under Twisted" in str(errors)

"""What each async entry point does if a coroutine function returns its work instead of awaiting it."""

import asyncio
from contextlib import suppress

import pytest
from django.utils.functional import SimpleLazyObject

from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError, locked
from zkcoord._runtime import futures
from zkcoord.recipes import (
    AsyncLeaderElection,
    AsyncPartitioner,
    AsyncRunOnce,
    AsyncScheduler,
    AsyncWorkQueue,
    once,
)

pytestmark = pytest.mark.servers("embedded")


class EntryPoints:
    """Each public method has zkcoord call `work` once. `outcomes` gets what is recorded for a slot or an item."""

    def __init__(self, client, path, make_result):
        self.outcomes, self._stop = [], lambda: None
        self._client, self._path = client, path
        self._job = {"client": client, "attempts": 1, "on_end": lambda end: self.outcomes.append(end.outcome)}

        async def work(*_):
            result = await make_result()
            self._stop()
            return result

        self._work = work

    async def locked(self):
        return await locked(self._path, client=self._client)(self._work)()

    async def once(self):
        await once(self._path, slot="day", **self._job)(self._work)()

    async def run_once(self):
        await AsyncRunOnce(self._path, **self._job).run(self._work, slot="day")

    async def run_once_without_slot(self):
        return (await AsyncRunOnce(self._path, client=self._client).run(self._work)).value

    async def scheduler(self):
        await self._run(AsyncScheduler(once(self._path, slot="1s", **self._job)(self._work)))

    async def leader(self):
        await self._run(AsyncLeaderElection(self._path, client=self._client), self._work)

    async def shard(self):
        await self._run(AsyncPartitioner(self._path, 1, client=self._client), self._work)

    async def queue(self):
        async with AsyncWorkQueue(self._path, client=self._client) as queue:
            await queue.put(b"")
            with suppress(ConfigError):
                await self._run(queue, self._work)
            self.outcomes.append("queued" if await queue.size() else "done")

    async def _run(self, loop, *arguments):
        self._stop = loop.stop
        await loop.run(*arguments)


async def coroutine():
    return asyncio.sleep(0, "awaited")


async def library_coroutine():
    methods = dict.fromkeys(["__await__", "send", "throw", "close"], lambda *_: None)
    return type("Request", (), methods)()


async def result_of_stop():
    result = AsyncScheduler(once("/unused", slot="1d")(coroutine)).stop()
    asyncio.get_running_loop().call_soon(result.close)  # the cycle collector would warn, in a later test
    return result


async def of_unhashable_class():
    metaclass = type("Comparable", (type,), {"__hash__": None})
    return metaclass("Row", (), {})()


async def pending_task():
    return asyncio.create_task(asyncio.Event().wait())


async def finished_task():
    await (task := asyncio.create_task(asyncio.sleep(0)))
    return task


#: The entry point, the function's result, what is recorded, and whether there is a warning.
TABLE = [
    *(
        row
        for job in ("run_once", "once", "scheduler")
        for row in [
            (job, coroutine, ["failed"], False),
            (job, library_coroutine, ["failed"], False),
            (job, result_of_stop, ["done"], False),
            (job, of_unhashable_class, ["done"], False),
            (job, pending_task, ["done"], True),
            (job, finished_task, ["done"], False),
        ]
    ),
    *(
        row
        for holder in ("locked", "run_once_without_slot", "leader", "shard")
        for row in [(holder, pending_task, [], True), (holder, finished_task, [], False)]
    ),
    ("queue", coroutine, ["queued"], False),
    ("queue", library_coroutine, ["queued"], False),
    ("queue", result_of_stop, ["done"], False),
    ("queue", pending_task, ["queued"], False),
    ("queue", finished_task, ["done"], False),
]


@pytest.mark.parametrize(("entry", "result", "outcomes", "is_warned"), TABLE)
def test_record_and_warning(coordinator, path, caplog, monkeypatch, entry, result, outcomes, is_warned):
    monkeypatch.setattr(futures, "_reported", set())
    points, raised = EntryPoints(coordinator, path, result), ""

    try:
        asyncio.run(asyncio.wait_for(getattr(points, entry)(), PATIENCE_S))
    except ConfigError as error:
        raised = str(error)

    assert outcomes == points.outcomes
    assert (outcomes == ["failed"]) == ("an `await` is missing" in raised + caplog.text)
    warnings = [one for one in caplog.records if "release.before_future" in one.getMessage()]
    assert ["work"] * is_warned == [one.zkcoord_fields["function"].rpartition(".")[2] for one in warnings]


@pytest.mark.parametrize("entry", ["locked", "run_once_without_slot"])
def test_where_nothing_is_recorded_the_caller_may_await_a_returned_coroutine(
    coordinator, path, caplog, entry
):
    returned = asyncio.run(getattr(EntryPoints(coordinator, path, coroutine), entry)())

    assert "awaited" == asyncio.run(returned)
    assert "release.before_future" not in caplog.text


@pytest.mark.parametrize("entry", ["locked", "run_once", "run_once_without_slot", "leader", "shard"])
def test_a_lazy_result_is_not_evaluated(coordinator, path, entry):
    async def lazy():
        return SimpleLazyObject(lambda: queries.append("SELECT 1"))

    async def main():  # asyncio itself may look at the result of a task
        await getattr(EntryPoints(coordinator, path, lazy), entry)()

    queries = []

    asyncio.run(asyncio.wait_for(main(), PATIENCE_S))

    assert [] == queries

"""However a member stops, each shard moves when its own function has returned, and no sooner."""

import asyncio
import sys
import threading

import pytest

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord.recipes import AsyncPartitioner, Partitioner

pytestmark = pytest.mark.servers("embedded")

SHARDS = 6


@pytest.fixture
def other(make_coordinator, path):
    member = Partitioner(path, SHARDS, "other", client=make_coordinator())
    running = in_thread(member.run, lambda shard: shard.lost.wait())
    wait_until(lambda: SHARDS == len(member.owned()))
    yield member
    member.stop(PATIENCE_S)
    running.result(PATIENCE_S)


def check_only_the_slow_shard_stays(zk, other, slow):
    wait_until(lambda: set(range(SHARDS)) - {slow} <= other.owned())
    wait_until(lambda: 2 == len(zk.get_children(f"{other.path}/shard-{slow:05d}")))
    assert slow not in other.owned()


@pytest.mark.parametrize("how", ["stop", "stop in a function", "exit in a function"])
def test_with_threads(coordinator, zk, path, other, how):
    member, begun = Partitioner(path, SHARDS, "old", client=coordinator), []
    must_end, batch_done = threading.Event(), threading.Event()

    def work(shard):
        begun.append(shard.number)
        must_end.wait()
        if shard.number == begun[0]:
            batch_done.wait()
        elif shard.number == begun[1] and how != "stop":
            member.stop() if how == "stop in a function" else sys.exit()
        shard.lost.wait()

    running = in_thread(member.run, work)
    wait_until(lambda: SHARDS // 2 == len(begun))
    must_end.set()
    if how == "stop":
        member.stop(0)
    try:
        check_only_the_slow_shard_stays(zk, other, begun[0])
        assert not running.done()
    finally:
        batch_done.set()
    assert isinstance(running.exception(PATIENCE_S), SystemExit if "exit" in how else type(None))
    wait_until(lambda: SHARDS == len(other.owned()))


@pytest.mark.parametrize("how", ["stop", "cancel"])
def test_with_tasks(coordinator, zk, path, other, how):
    member, begun, batch_done = AsyncPartitioner(path, SHARDS, "old", client=coordinator), [], asyncio.Event()

    async def work(shard):
        begun.append(shard.number)
        try:
            await shard.lost.wait()
        finally:
            if shard.number == begun[0]:
                await batch_done.wait()

    async def main():
        running = asyncio.create_task(member.run(work))
        await asyncio.to_thread(wait_until, lambda: SHARDS // 2 == len(begun))
        member.stop() if how == "stop" else running.cancel()
        try:
            await asyncio.to_thread(check_only_the_slow_shard_stays, zk, other, begun[0])
            assert not running.done()
        finally:
            batch_done.set()
            await asyncio.wait([running])

    asyncio.run(main())
    wait_until(lambda: SHARDS == len(other.owned()))

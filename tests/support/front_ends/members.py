"""`Group`, `WorkerId` and `Partitioner` of either front end, used as those for threads are."""

import asyncio
from contextlib import ExitStack, contextmanager

from tests.support.front_ends.fronts import Tasks
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import recipes
from zkcoord.recipes.worker_id import AsyncWorker


def _nothing(shard):
    pass


class Recipes:
    """Without `tasks`, those for threads. Each member is stopped at the end of the test."""

    def __init__(self, stack, tasks=None):
        self._stack, self._tasks = stack, tasks

    def _make(self, name, *arguments, **options):
        if self._tasks is None:
            return getattr(recipes, name)(*arguments, **options)
        return self._tasks.face(getattr(recipes, f"Async{name}")(*arguments, **options))

    def group(self, *arguments, **options):
        group = self._make("Group", *arguments, **options)
        self._stack.callback(group.leave)
        return group

    def follow(self, group, on_change=None):
        async def follow():
            return group._inner.follow(on_change)

        watch = self._tasks.face(self._tasks.call(follow)) if self._tasks else group.follow(on_change)
        self._stack.callback(watch.close)
        return watch

    def worker_id(self, path, **options):
        return self._make("WorkerId", path, **options)

    def member(self, path, shards, id=None, begin=_nothing, end=_nothing, **options):
        """Run a partitioner, with the future `ran`. Its function calls `begin`, waits for the loss, and calls `end`."""

        def work(shard):
            begin(shard)
            shard.lost.wait()
            end(shard)

        async def work_async(shard):
            begin(shard)
            try:
                await shard.lost.wait()
            finally:
                end(shard)

        member = self._make("Partitioner", path, shards, id, **options)
        member.ran = in_thread(member.run, work_async if self._tasks else work)
        self._stack.callback(member.ran.exception, PATIENCE_S)
        self._stack.callback(self.stop, member)
        return member

    def stop(self, member):
        if self._tasks is None:
            return member.stop()
        return self._tasks.call(lambda: asyncio.ensure_future(member._inner.stop()))


@contextmanager
def recipes_for(front):
    with ExitStack() as stack:
        tasks = stack.enter_context(Tasks()) if front == "asyncio" else None
        if tasks:
            names = "Group", "WorkerId", "Partitioner", "ConfigWatch"
            tasks.twins += (AsyncWorker, *(getattr(recipes, f"Async{name}") for name in names))
        yield Recipes(stack, tasks)

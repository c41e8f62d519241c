"""Elections and partitioners of either front end in the background, used as those for threads are."""

import asyncio
import time
from contextlib import ExitStack, contextmanager

from tests.support.front_ends.fronts import Tasks
from zkcoord import Lock, recipes
from zkcoord.znodes import AsyncEvent

RECIPES = ("election", "partitioner")

#: A step of `Background.function`: wait until the term is lost.
UNTIL_LOST = object()


class Background:
    """Makes recipes of one `kind`; without `tasks`, those for threads. Each is stopped at the end of the test."""

    def __init__(self, stack, kind, tasks):
        self.kind = kind
        self.tasks = tasks
        self._stack = stack

    def make(self, path, shards=1, **options):
        """Return a recipe. In asyncio, its function is not cancelled unless `on_lost` says so."""
        name = "LeaderElection" if self.kind == "election" else "Partitioner"
        arguments = (path,) if self.kind == "election" else (path, shards)
        if self.tasks is None:
            options.pop("on_lost", None)
            recipe = getattr(recipes, name)(*arguments, **options)
        else:
            options.setdefault("on_lost", "signal")
            recipe = self.tasks.face(getattr(recipes, f"Async{name}")(*arguments, **options))
        self._stack.callback(self.stop, recipe)
        return recipe

    def stop(self, recipe, *timeout):
        if self.tasks is None:
            return recipe.stop(*timeout)
        return self.tasks.call(lambda: asyncio.ensure_future(recipe._inner.stop(*timeout)))

    def members(self, path, client=None):
        """Return the leader and the other candidates, or those of the first shard."""
        lock_path = path if self.kind == "election" else f"{path}/shard-00000"
        return Lock(lock_path, client=client).queue()

    def function(self, *steps):
        """
        Return a leader's or shard's function. Each step is `UNTIL_LOST`, seconds to sleep, or a function of the term.

        In asyncio, the result of such a function is awaited if it is a coroutine.
        """

        def work(term):
            for step in steps:
                if step is UNTIL_LOST:
                    term.lost.wait()
                elif callable(step):
                    step(term)
                else:
                    time.sleep(step)

        async def work_async(term):
            for step in steps:
                if step is UNTIL_LOST:
                    await term.lost.wait()
                elif not callable(step):
                    await asyncio.sleep(step)
                elif asyncio.iscoroutine(result := step(term)):
                    await result

        return work_async if self.tasks else work


@contextmanager
def background_for(kind, front):
    with ExitStack() as stack:
        tasks = stack.enter_context(Tasks()) if front == "asyncio" else None
        if tasks:
            tasks.twins += (AsyncEvent, recipes.AsyncLeaderElection, recipes.AsyncPartitioner)
        yield Background(stack, kind, tasks)


def events(caplog, *names):
    """Return the fields of the records that have one of these events."""
    return [
        record.zkcoord_fields for record in caplog.records if getattr(record, "zkcoord_event", "") in names
    ]

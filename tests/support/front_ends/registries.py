"""`AsyncServiceRegistry` with the face of `ServiceRegistry`, so that one suite runs on both."""

from collections.abc import Iterator
from typing import Any

from tests.support.front_ends.fronts import Face, Tasks
from zkcoord.recipes import AsyncRegistration, AsyncServiceRegistry


class TaskServiceRegistry(Face):
    """Each calling thread has a task, in which it waits."""

    def __init__(self, tasks: Tasks, path: str, **arguments: Any) -> None:
        tasks.twins = (*tasks.twins, AsyncRegistration)
        super().__init__(tasks, AsyncServiceRegistry(path, **arguments))

    def __enter__(self) -> TaskServiceRegistry:
        super().__enter__()
        return self

    def watch(self, name: str) -> Iterator[Any]:
        seen = self._inner.watch(name)
        try:
            while True:
                try:
                    yield self._tasks.call(seen.__anext__)
                except StopAsyncIteration:
                    return
        finally:
            self._tasks.call(seen.aclose)

"""`AsyncLeaderElection` with the face of `LeaderElection`, so that one suite runs on both."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any

from tests.support.front_ends.fronts import Tasks
from zkcoord.recipes import AsyncLeaderElection, AsyncTerm
from zkcoord.recipes.leader_election import AsyncTermSignal


class TaskElection:
    """Each calling thread has a task; the function of `run` runs on a thread that its task waits for."""

    def __init__(self, tasks: Tasks, path: str, **arguments: Any) -> None:
        tasks.twins = (*tasks.twins, AsyncTerm, AsyncTermSignal)
        self._tasks = tasks
        self._inner = AsyncLeaderElection(path, on_lost="signal", **arguments)
        self._leading: set[int] = set()

    def __repr__(self) -> str:
        return repr(self._inner)

    def lead(self, *, timeout: float | None = None) -> Lead:
        return Lead(self._tasks, self._inner.lead(timeout=timeout))

    def run(self, function: Callable[[Any], object]) -> None:
        def work(term: Any) -> None:
            self._leading.add(threading.get_ident())
            try:
                function(term)
            finally:
                self._leading.discard(threading.get_ident())

        async def lead(term: AsyncTerm) -> None:
            await asyncio.to_thread(work, self._tasks.face(term))

        self._tasks.call(lambda: self._inner.run(lead if callable(function) else function))

    def stop(self, timeout: float | None = 10.0) -> Any:
        # The function's own thread is not the campaigning task, and would wait for itself.
        is_leading = threading.get_ident() in self._leading
        return self._tasks.call(lambda: self._inner.stop(0 if is_leading else timeout))

    def leader(self, **arguments: Any) -> Any:
        return self._tasks.call(lambda: self._inner.leader(**arguments))

    def candidates(self, **arguments: Any) -> Any:
        return self._tasks.call(lambda: self._inner.candidates(**arguments))

    def observe(self) -> Iterator[Any]:
        leaders = self._inner.observe()
        try:
            while True:
                try:
                    yield self._tasks.call(leaders.__anext__)
                except StopAsyncIteration:
                    return
        finally:
            self._tasks.call(leaders.aclose)  # type: ignore[attr-defined]


class Lead:
    """A term that is entered and left in the thread's task."""

    def __init__(self, tasks: Tasks, scope: Any) -> None:
        self._tasks = tasks
        self._scope = scope

    def __enter__(self) -> Any:
        return self._tasks.face(self._tasks.call(self._scope.__aenter__))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> Any:
        return self._tasks.call(lambda: self._scope.__aexit__(kind, error, trace))

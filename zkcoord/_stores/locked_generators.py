"""`locked` for generators: they hold the lock from their first step until they end or are closed."""

import inspect
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import aclosing
from functools import partial
from typing import Any

from zkcoord._lock.generator_owner import GeneratorOwner
from zkcoord._lock.identity import current_task_owner, current_thread_owner, running_task
from zkcoord.errors import AcquireTimeoutError

type BusyHandler = Callable[[AcquireTimeoutError], object] | None


class _OwnedGenerator(Generator[object, object, object]):
    """A generator whose owner joins the calling thread for each step."""

    def __init__(self, generator: Generator[object, object, object], owner: GeneratorOwner) -> None:
        self._generator = generator
        self._owner = owner

    def send(self, value: object) -> object:
        return self._step(self._generator.send, value)

    def throw(self, *error: Any) -> object:
        return self._step(self._generator.throw, *error)

    def close(self) -> None:
        self._step(self._generator.close)

    def _step(self, method: Callable[..., object], *arguments: object) -> object:
        try:
            self._owner.join(current_thread_owner())
            value = method(*arguments)
        finally:
            self._owner.leave()
        self._owner.suspend()
        return value


def wrap_generator(
    function: Callable[..., Any], lock_of: Callable[..., Any], busy: BusyHandler, grant: str | None
) -> Callable[..., object]:
    """Return a generator function of the same kind, for threads or asyncio, that runs `function` under a lock."""

    def start(arguments: tuple[object, ...], keywords: dict[str, object], held: object) -> Any:
        return function(*arguments, **(keywords if grant is None else {**keywords, grant: held}))

    def for_threads(*arguments: object, **keywords: object) -> Generator[object, object, object]:
        owner = GeneratorOwner()
        try:
            owner.join(current_thread_owner())
            with lock_of(arguments, keywords) as held:
                owner.is_acquiring = False
                return (yield from _OwnedGenerator(start(arguments, keywords, held), owner))
        except AcquireTimeoutError as error:
            if not owner.is_acquiring or busy is None:
                raise
            owner.leave()
            return busy(error)
        finally:
            owner.leave()

    async def for_tasks(*arguments: object, **keywords: object) -> AsyncGenerator[object, object]:
        owner = GeneratorOwner()
        try:
            owner.join(current_task_owner())
            async with lock_of(arguments, keywords) as held:
                owner.is_acquiring = False
                cancels = bool(getattr(held, "_scopes", None))
                async with aclosing(start(arguments, keywords, held)) as generator:
                    step = generator.__anext__
                    while True:
                        try:
                            value = await step()
                        except StopAsyncIteration:
                            return
                        # A loss cancels the task that waits for a value, never the consumer's own code.
                        if cancels:
                            held._scopes.pop().close(None)
                        try:
                            step = partial(generator.asend, (yield value))
                        except GeneratorExit:
                            return  # an ordinary end, so that `aclose` waits for the release
                        except BaseException as thrown:
                            step = partial(generator.athrow, thrown)
                        else:
                            if cancels and not held.is_released:
                                held.check()
                        finally:
                            if running_task() is not None:  # The garbage collector may be closing it.
                                owner.join(current_task_owner())
                        if cancels:
                            held._begin_scope()
        except AcquireTimeoutError as error:
            if not owner.is_acquiring or busy is None:
                raise
            owner.leave()
            result = busy(error)
            if inspect.isawaitable(result):
                await result
        finally:
            owner.leave()

    return for_tasks if inspect.isasyncgenfunction(function) else for_threads

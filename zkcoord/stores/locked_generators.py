"""`locked` for generators: they hold the lock from their first step until they end or are closed."""

import inspect
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import aclosing
from functools import partial
from typing import Any

from zkcoord.errors import AcquireTimeoutError

Busy = Callable[[AcquireTimeoutError], object] | None


def wrap_generator(
    function: Callable[..., Any], lock_of: Callable[..., Any], busy: Busy, grant: str | None
) -> Callable[..., object]:
    """Return a generator function of the same kind, for threads or asyncio, that runs `function` under a lock."""

    def start(arguments: tuple[object, ...], keywords: dict[str, object], held: object) -> Any:
        return function(*arguments, **(keywords if grant is None else {**keywords, grant: held}))

    def for_threads(*arguments: object, **keywords: object) -> Generator[object, object, object]:
        is_entered = False
        try:
            with lock_of(arguments, keywords) as held:
                is_entered = True
                return (yield from start(arguments, keywords, held))
        except AcquireTimeoutError as error:
            if is_entered or busy is None:
                raise
            return busy(error)

    async def for_tasks(*arguments: object, **keywords: object) -> AsyncGenerator[object, object]:
        is_entered = False
        try:
            async with lock_of(arguments, keywords) as held:
                is_entered = True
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
                        if cancels:
                            held._begin_scope()
        except AcquireTimeoutError as error:
            if is_entered or busy is None:
                raise
            if inspect.isawaitable(result := busy(error)):
                await result

    return for_tasks if inspect.isasyncgenfunction(function) else for_threads

"""The class of zkcoord's own tasks that may still run after their callers have finished."""

import asyncio


class OutlivingTask(asyncio.Task[None]):
    """A task that ends by itself, and that a program need not wait for. `zkcoord.testing.run` does not report it."""

    def __del__(self) -> None:
        # asyncio would log a pending task as an error, but the program has every right to close its loop.
        if self.done():
            super().__del__()

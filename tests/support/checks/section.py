"""
`Section`: a critical section that notices when too many are inside, for tests of exclusion and of limits.

A section that only counts up and down never sees a second thread, even without a lock, because Python has no reason to
switch threads there. So each visitor stays for a moment.

    section = Section()
    with lock:  # in each of four threads
        section.visit()
    section.check(visits=4)
"""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

#: The weight of a reader. Readers may be inside together, but not with anybody else.
READER = 0

#: Seconds that a visitor stays. The first stays longer, since the others may still have to start and to connect.
STAY_S, FIRST_STAY_S = 0.002, 0.05

#: Most seconds that the first visitor waits for a rival.
RIVAL_S = 2.0


class Section:
    """
    Has room for visitors whose weights add up to `limit`. For the threads and tasks of one process.

    On a slow store, an acquire can outlast any stay. So the first `visit` also waits until the lock `has_rival`.
    """

    def __init__(self, limit: int = 1, has_rival: Callable[[], bool] = lambda: True) -> None:
        self._has_rival = has_rival
        self._limit = limit
        self._mutex = threading.Lock()
        self._inside: list[int] = []
        self._seen: list[tuple[int, ...]] = []  # the weights inside, at each entry

    def visit(self, weight: int = 1) -> None:
        """Stay inside while other threads run."""
        with self.occupied(weight) as stay_s:
            give_up = time.monotonic() + RIVAL_S
            while len(self._seen) == 1 and not self._has_rival() and time.monotonic() < give_up:
                time.sleep(STAY_S)
            time.sleep(stay_s)

    async def visit_async(self, weight: int = 1) -> None:
        """Stay inside while other tasks and threads run."""
        with self.occupied(weight) as stay_s:
            await asyncio.sleep(stay_s)

    @contextmanager
    def occupied(self, weight: int = 1) -> Iterator[float]:
        """Be inside during a block that waits by itself. Gives the seconds that a visitor would stay."""
        with self._mutex:
            stay_s = STAY_S if self._seen else FIRST_STAY_S
            self._inside.append(weight)
            self._seen.append(tuple(self._inside))
        try:
            yield stay_s
        finally:
            with self._mutex:
                self._inside.remove(weight)

    def check(self, visits: int | None = None) -> None:
        """Assert that there were never too many inside, and that there were so many visits; None = at least one."""
        for weights in self._seen:
            room = 0 if READER in weights else self._limit
            assert sum(weights) <= room, f"too many inside: weights {weights}, limit {self._limit}"
        assert self._seen, "no visits"
        assert visits in (None, len(self._seen)), f"{len(self._seen)} visits instead of {visits}"

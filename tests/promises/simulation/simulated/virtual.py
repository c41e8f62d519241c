"""Virtual time: what is to happen when, and message streams that keep their order. One thread, no clock."""

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from random import Random
from typing import Any

#: A usual hop between two machines, in seconds; and the longest that is not a fault.
HOP_S = (0.0003, 0.004)

_LEAST_S, _SPREAD_S = HOP_S[0], HOP_S[1] - HOP_S[0]


class Scheduler:
    """Runs what was planned, in order of time; what was planned for one moment, in the order of planning."""

    def __init__(self) -> None:
        self.now = 0.0
        self.steps = 0
        self._plan: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._numbers = count()

    def at(self, moment: float, act: Callable[..., object], *arguments: object) -> None:
        """Plan something; a moment in the past is now."""
        now = self.now
        heappush(self._plan, (moment if moment > now else now, next(self._numbers), act, arguments))

    def after(self, delay_s: float, act: Callable[..., object], *arguments: object) -> None:
        """Plan something for later."""
        heappush(self._plan, (self.now + max(0.0, delay_s), next(self._numbers), act, arguments))

    def step(self) -> None:
        """Do the next thing."""
        self.now, _, act, arguments = heappop(self._plan)
        self.steps += 1
        act(*arguments)


class Worker:
    """A process or thread: what it is to do waits while it is paused, in order."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self._paused_until = 0.0
        self._held_back: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()

    @property
    def is_paused(self) -> bool:
        """Whether it stands still, or has overdue work."""
        return bool(self._held_back) or self.scheduler.now < self._paused_until

    def run(self, act: Callable[..., object], *arguments: object) -> None:
        """Have it do something: now, or when it is no longer paused."""
        if self._held_back or self.scheduler.now < self._paused_until:
            self._held_back.append((act, arguments))
        else:
            act(*arguments)

    def pause(self, length_s: float) -> None:
        """Let nothing run for a while."""
        self._paused_until = max(self._paused_until, self.scheduler.now + length_s)
        self.scheduler.at(self._paused_until, self._resume)

    def _resume(self) -> None:
        while self._held_back and self.scheduler.now >= self._paused_until:
            act, arguments = self._held_back.popleft()
            act(*arguments)


class Stream:
    """
    One direction of a connection: what is sent arrives later, and in order.

    Args:
        scheduler: the time.
        random: decides how long a hop takes.
        near: how probably it takes no time, but for what is stalled.
    """

    def __init__(self, scheduler: Scheduler, random: Random, near: float = 0.0) -> None:
        self._is_near = random.random() < near
        self._scheduler = scheduler
        self._draw = random.random
        self._last = 0.0
        self._stalled_until = 0.0
        self._epoch = 0
        self._under_way: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()

    @property
    def is_idle(self) -> bool:
        """Whether nothing is on its way, nor stalled."""
        return not self._under_way and self._scheduler.now >= self._stalled_until

    def send(self, act: Callable[..., object], *arguments: object) -> None:
        """Have something done at the other end."""
        scheduler, under_way = self._scheduler, self._under_way
        if self._is_near and not under_way and scheduler.now >= self._stalled_until:
            act(*arguments)
            return
        under_way.append((act, arguments))
        arrives = scheduler.now + _LEAST_S + _SPREAD_S * self._draw()
        if arrives < self._last:
            arrives = self._last
        if arrives < self._stalled_until:
            arrives = self._stalled_until
        self._last = arrives
        scheduler.at(arrives, self._arrive, self._epoch)

    def _arrive(self, epoch: int) -> None:
        if epoch != self._epoch:
            return  # it was on its way when the connection broke
        if self._scheduler.now < self._stalled_until:
            self._scheduler.at(self._stalled_until, self._arrive, epoch)
            return
        act, arguments = self._under_way.popleft()
        act(*arguments)

    def stall(self, until: float) -> None:
        """Let nothing arrive before then, not even what is on its way; nothing is lost."""
        self._stalled_until = max(self._stalled_until, until)

    def cut(self) -> None:
        """Lose what is on its way."""
        self._epoch += 1
        self._under_way.clear()
        self._stalled_until = 0.0

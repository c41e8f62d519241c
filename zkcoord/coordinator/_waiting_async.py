"""How a task waits for other threads and for the server."""

from __future__ import annotations

import asyncio
import weakref
from collections import deque
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, TypeVar

from zkcoord._engine.session import Session
from zkcoord._runtime import clock
from zkcoord._runtime.loops import off_loop, tell
from zkcoord._runtime.mail import Mail, Runner, Steps
from zkcoord.coordinator import Coordinator

# threads: from contextlib import suppress
# threads: from queue import Empty

if TYPE_CHECKING:
    from kazoo.interfaces import IAsyncResult

T = TypeVar("T")

# threads: Mailbox = SimpleQueue
# threads: run = Runner.run
# threads: session_of = Coordinator.session


class _WakeLimiter:  # tasks only
    """Spreads the wake-up of many tasks over several iterations of their loop, so that other tasks can run, too."""

    #: Most tasks to wake in one iteration; each runs for some tenths of a millisecond.
    _MOST_IN_A_ROUND = 50

    def __init__(self) -> None:
        self._left = self._MOST_IN_A_ROUND
        self._line: deque[asyncio.Future[None]] = deque()

    def wake(self, waiter: asyncio.Future[None]) -> None:
        """Wake a task, in this iteration or a later one."""
        if waiter.done():
            return
        if not self._left:
            self._line.append(waiter)
            return
        self._left -= 1
        if not self._left:
            waiter.get_loop().call_soon(self._begin)
        waiter.set_result(None)

    def _begin(self) -> None:
        self._left = self._MOST_IN_A_ROUND
        while self._line and self._left:
            self.wake(self._line.popleft())


_limiters = weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _WakeLimiter]()  # tasks only


class Mailbox(SimpleQueue[T]):  # tasks only
    """A queue for one task of the running loop. Any thread may put messages into it."""

    __slots__ = ("_count", "_waiter", "loop")

    #: Longest timer: a day, since some event loops reject much longer ones.
    _MAX_SLEEP_S = 86_400.0

    def __init__(self) -> None:
        self._count = 1
        self.loop = asyncio.get_running_loop()
        self._waiter: asyncio.Future[None] | None = None

    def put(self, mail: T) -> None:  # type: ignore[override]
        """Add a message, and wake the task if it has all that it waits for."""
        super().put(mail)
        self._count = 0
        self.wake()

    def wake(self) -> None:
        """Wake the task if it has all the messages that it waits for."""
        if self.qsize() >= self._count:
            if asyncio._get_running_loop() is self.loop:
                self._wake()
            else:
                tell(self.loop, self._wake)

    async def next(self, until: float | None, count: int = 1) -> T | None:
        """Return the next message, or None at the deadline `until`; see `Session.next`."""
        self._count = count
        while self.empty():
            left = self._MAX_SLEEP_S if until is None else min(self._MAX_SLEEP_S, until - clock.now())
            if left <= 0:
                return None
            self._waiter = self.loop.create_future()
            timer = None if until is None else self.loop.call_later(left, self._wake)
            try:
                await self._waiter
            finally:
                self._waiter = None
                if timer is not None:
                    timer.cancel()
        return self.get_nowait()

    def _wake(self) -> None:
        if self._waiter is not None:
            limiter = _limiters.get(self.loop)
            if limiter is None:
                limiter = _limiters[self.loop] = _WakeLimiter()
            limiter.wake(self._waiter)


class OneShotEvent:
    """An event that any thread may set, and that tasks wait for until a deadline. It stays set."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiting: dict[Mailbox[None], None] = {}

    def is_set(self) -> bool:
        """Whether it is set."""
        return self._is_set

    def set(self) -> None:
        """Set it, and wake all waiters. Takes no lock."""
        self._is_set = True
        for mailbox in list(self._waiting):
            mailbox.put(None)

    async def wait_until(self, deadline: float | None) -> bool:
        """Wait until it is set, or until `deadline` (see `clock.now`). Return whether it is set."""
        mailbox: Mailbox[None] = Mailbox()
        self._waiting[mailbox] = None
        try:
            if not self._is_set:
                # threads: with suppress(Empty):
                # threads:     clock.get(mailbox, deadline)
                await mailbox.next(deadline)  # tasks only
            return self._is_set
        finally:
            del self._waiting[mailbox]


async def run(session: Runner, mailbox: Mailbox[Mail], steps: Steps[T]) -> T:  # tasks only
    """Run steps in the current task, to which the mailbox belongs, and return their result."""
    mail: Mail | None = None
    try:
        while True:
            until, count = steps.send(mail)
            session.read_on(mailbox.loop)
            mail = await mailbox.next(until, count)
    except StopIteration as ended:
        result: T = ended.value
        return result


async def session_of(coordinator: Coordinator) -> Session:  # tasks only
    """Return a coordinator's session. The first use starts the connection in another thread."""
    return coordinator.session() if coordinator.is_started else await off_loop(coordinator.session)


async def wait_connected(session: Session, deadline: float) -> bool:
    """Wait until connected, or until `deadline`. Return whether it is connected."""
    # threads: session.check_thread()
    mailbox: Mailbox[Mail] = Mailbox()
    return await run(session, mailbox, session.wait_up(mailbox, deadline))


async def answer_to(request: IAsyncResult[Any], deadline: float | None) -> Any:
    """Wait for kazoo's answer to a request, and return or raise it. Raise `KazooTimeoutError` at the deadline."""
    # threads: while not request.ready():
    # threads:     left = clock.HEED_S if deadline is None else max(0.0, deadline - clock.now())
    # threads:     if not request.wait(min(left, clock.HEED_S)) and left <= 0:
    # threads:         break
    if not request.ready():  # tasks only
        answered = OneShotEvent()  # tasks only
        request.rawlink(lambda _: answered.set())  # tasks only
        await answered.wait_until(deadline)  # tasks only
    return request.get(block=False)

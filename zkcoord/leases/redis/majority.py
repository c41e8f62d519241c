"""`Servers`: runs a step on several independent servers at once, and waits only for a majority."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Generic, TypeVar

from zkcoord._runtime import clock
from zkcoord.leases.backend import MISTAKES, describe
from zkcoord.leases.pool import Pool
from zkcoord.leases.redis.locks import RedisBackend

T = TypeVar("T")

#: Longest time for a round, in seconds. Its caller's deadline usually ends it earlier.
_ROUND_S = 10.0

#: After a round is decided, it waits so many seconds for the servers that have been in time so far.
_GRACE_S = 0.05

#: A server skips a step whose round has ended so many seconds ago, so that a slow one does not fall behind for good.
_STALE_S = 0.5


class Caller:
    """Stands for a connection: it lets `Pool` abort the wait for a round."""

    #: For `Pool`: other threads do the work anyway, and a slow server must not be given up early.
    connects_late: bool = True
    round: Round[Any] | None = None


class Server:
    """One of the servers. It has one thread, so that a release does not overtake its acquire."""

    def __init__(self, store: RedisBackend) -> None:
        self.store = store
        self.pool: Pool[Any] = Pool(store, most=1)
        self.is_late: bool = False
        self.has_worked: bool = False
        self.error: Exception | None = None  # of its last step


class Round(Generic[T]):
    """One step on all servers. `answers` may grow after the round has ended."""

    def __init__(self, servers: Sequence[Server], step: Callable[[RedisBackend, Any], T]) -> None:
        self.answers: dict[Server, T] = {}
        self._servers, self._step = servers, step
        self._open = set(servers)
        self._until = self._ended = clock.now() + _ROUND_S
        self._news: SimpleQueue[Server | None] = SimpleQueue()

    def values(self) -> list[T]:
        """Return the answers so far."""
        return list(self.answers.values())

    def run(self, is_decided: Callable[[list[T]], bool]) -> bool:
        """Start the step, and wait until the answers decide it. Return whether they do."""
        for server in self._servers:
            server.pool.start(partial(self._ask, server), self._until, partial(self._done, server))
        until, has_result = self._until, False
        try:
            while any(not (has_result and server.is_late) for server in self._open):
                done = clock.get(self._news, until)
                if done is None:
                    break
                self._open.discard(done)
                if not has_result and is_decided(self.values()):
                    until, has_result = clock.now() + _GRACE_S, True
        except Empty:
            for server in self._open:
                server.is_late = True
        self._ended = clock.now()
        return has_result

    def abort(self) -> None:
        """End the wait, and give up the connections that have held it up."""
        self._news.put(None)
        for server in list(self._open):
            server.pool.abort_late(self._until)

    def then(self, is_needed: Callable[[T], object], step: Callable[[Any, T], object]) -> None:
        """Run another step on each server whose answer needs it, also if that comes late. Does not wait."""

        def follow(server: Server, connection: Any) -> None:
            if server in self.answers and is_needed(self.answers[server]):
                step(connection, self.answers[server])

        for server in self._servers:
            if is_needed(self.answers[server]) if server in self.answers else server in self._open:
                server.pool.start(partial(follow, server), clock.now() + _ROUND_S, lambda _: None)

    def _ask(self, server: Server, connection: Any) -> None:
        if clock.now() < self._ended + _STALE_S:
            self.answers[server] = self._step(server.store, connection)
            server.has_worked, server.is_late = True, clock.now() > self._ended + _GRACE_S / 2

    def _done(self, server: Server, error: Exception | None) -> None:
        server.error = error
        self._news.put(server)


class Servers:
    """The servers of a Redlock. Thread-safe."""

    def __init__(self, stores: Sequence[RedisBackend]) -> None:
        self._all = [Server(store) for store in stores]
        self.majority: int = len(stores) // 2 + 1
        self.spare: int = len(stores) - self.majority

    def ask(self, caller: Caller, step: Callable[[RedisBackend, Any], T]) -> Round[T]:
        """Run a step until a majority has answered; raise if it does not."""
        return self._run(caller, step, lambda answers: len(answers) >= self.majority)

    def decide(self, caller: Caller, step: Callable[[RedisBackend, Any], bool]) -> Round[bool] | None:
        """Run a step until a majority has agreed. Return None if it has refused; raise if that stays open."""
        found = self._run(
            caller, step, lambda says: sum(says) >= self.majority or says.count(False) > self.spare
        )
        return found if sum(found.values()) >= self.majority else None

    def check_settings(self) -> None:
        """Raise if a server has never let this client in. Otherwise that would only show when another one fails."""
        for server in self._all:
            if isinstance(error := server.error, MISTAKES) and not server.has_worked:
                raise error

    def _run(
        self, caller: Caller, step: Callable[[RedisBackend, Any], T], is_decided: Callable[[list[T]], bool]
    ) -> Round[T]:
        caller.round = found = Round(self._all, step)
        has_result = found.run(is_decided)
        caller.round = None
        if has_result:
            return found
        errors = {number: one.error for number, one in enumerate(self._all, 1) if one not in found.answers}
        for error in errors.values():
            if isinstance(error, MISTAKES):
                raise error
        causes = [
            f"server {number}: {describe(error) if error else 'silent'}" for number, error in errors.items()
        ]
        raise ConnectionError(f"no majority of {len(self._all)} Redis servers: {'; '.join(causes)}")

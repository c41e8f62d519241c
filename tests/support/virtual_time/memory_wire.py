"""Lets tasks in virtual time send their requests to a `FaultyStore` on their own loop, as they do on Redis."""

import asyncio
import threading
from collections import deque

from tests.support.front_ends.fronts import Face, Tasks
from tests.support.virtual_time.faulty_store import AsyncMemoryLock
from zkcoord._runtime.loops import call_soon
from zkcoord._stores.memory.backend import MemoryBackend
from zkcoord._stores.memory.store import MemoryConnection


class MemoryWire:
    """A `LoopConnection`. A thread stands in for the network: it takes the requests in order to the store and its
    faults."""

    def __init__(self, connection, answered):
        self._connection, self._answered = connection, answered
        self._questions, self._answers = deque(), deque()
        self._is_open = False

    def open(self, loop, on_readable):
        self._loop, self._on_readable, self._is_open = loop, on_readable, True
        return True

    def send(self, question, tag):
        assert self._is_open
        self._questions.append((question, tag))
        if len(self._questions) == 1:
            threading.Thread(target=self._carry, name="test-wire", daemon=True).start()

    def flush(self):
        assert self._is_open

    def _carry(self):
        while self._questions:
            question, tag = self._questions[0]
            try:
                answer = question.execute(self._connection)
            except ConnectionError as error:
                answer = error
            self._questions.popleft()
            self._answers.append((tag, answer))
            call_soon(self._loop, lambda: self._is_open and self._on_readable())

    def receive(self):
        assert self._is_open
        if not self._answers:
            return None
        tag, answer = self._answers.popleft()
        if isinstance(answer, Exception):
            raise answer
        self._answered.append(answer)
        return tag, answer

    def close(self):
        self._is_open = False


def add_wires(monkeypatch):
    """Give all stores in memory wires. Return the list of the answers that have come through them."""
    answered = []
    monkeypatch.setattr(
        MemoryBackend, "loop_connection", lambda _, connection: MemoryWire(connection, answered)
    )
    return answered


class _OwnLoop(Tasks):
    """Runs each call as a task on a loop in the calling thread. Between two calls, that loop stands still."""

    def __init__(self):
        super().__init__()
        self.loop = asyncio.new_event_loop()

    def call(self, thunk, key=None):
        return self.loop.run_until_complete(thunk())


def lock_on_the_loop(memory, path, **options):
    """Return an `AsyncMemoryLock` that is used like a `MemoryLock`. Even its first request finds a free connection."""
    tasks, lock = _OwnLoop(), AsyncMemoryLock(path, on_lost="signal", **options)
    memory._time._undo.callback(tasks.loop.close)  # when all threads have ended
    pool = lock._renewer().pool
    if not pool._has_loop_connections:
        pool._has_loop_connections = True
        pool.connections.idle.append((MemoryConnection(memory, options["client"]), memory._time.now))
    return Face(tasks, lock)

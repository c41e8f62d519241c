"""Slow connects and late requests for a `FaultyStore`."""

import pytest

from zkcoord._stores.memory.backend import MemoryBackend
from zkcoord._stores.memory.participants import MemoryParticipantBackend
from zkcoord._stores.memory.records import MemoryRecords
from zkcoord._stores.memory.store import MemoryConnection

#: The requests that change something.
WRITES = {
    MemoryBackend: ("acquire", "renew", "renew_many", "release"),
    MemoryParticipantBackend: ("join", "apply_edits", "delete_if_unchanged"),
    MemoryRecords: ("put", "remove", "write"),
}


class LateNetwork:
    """
    A context manager.

    A late request fails for its sender, at once or when its connection is aborted. It is applied all the same, after
    those that were sent meanwhile on other connections.

    Attributes:
        connect_s: returns how long the next connect takes. Nothing can abort it.
        delay_s: called with the name of each request; returns by how much it is late, or 0.
        late: how many requests have arrived late.
    """

    def __init__(self, time):
        self.connect_s, self.delay_s, self.late = lambda: 0.0, lambda name: 0.0, 0
        self._time, self._patch, self.wire = time, pytest.MonkeyPatch(), time.new_host("wire")

    def __enter__(self):
        connect = MemoryBackend.connect
        self._patch.setattr(MemoryBackend, "connect", lambda store: self._wait() or connect(store))
        for kind, names in WRITES.items():
            for name in names:
                self._patch.setattr(kind, name, self._delayed(name, getattr(kind, name)))
        return self

    def __exit__(self, *_):
        self._patch.undo()

    def _wait(self):
        if seconds := self.connect_s():
            self._time.sleep(seconds)

    def _delayed(self, name, send):
        time = self._time

        def request(store, connection, *given, **named):
            if connection.is_broken or not (delay_s := self.delay_s(name)):
                return send(store, connection, *given, **named)

            def arrive():
                time.sleep(delay_s)
                self.late += 1
                try:
                    send(store, MemoryConnection(connection.store, connection.client), *given, **named)
                except ConnectionResetError:  # the store is down
                    pass

            self.wire.run(arrive)
            if time.random.random() < 0.5:
                time.wait(lambda: connection.is_broken, time.now + delay_s)
            raise ConnectionResetError("the request is still on its way")

        return request

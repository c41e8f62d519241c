"""Starts the `service` on a host, and follows its events."""

import json
import sys
import time

from tests.promises.network.history import Event, History
from tests.promises.network.service import FRONTS
from tests.support.waiting import PATIENCE_S


class App:
    """An application host. `histories` has the events of each process by ``CLIENT/FRONT``, as of the last `read`."""

    def __init__(self, host, store_name, servers, clients):
        self.host = host
        self.histories = {f"{client}/{front}": History() for client in clients for front in FRONTS}
        self._events, self._read_bytes = host.directory / "events.log", 0
        self._events.touch()
        self._process = host.start(
            sys.executable, "-m", f"{__package__}.service", store_name, ",".join(servers), *clients
        )

    def read(self):
        for line in self._events.read_bytes()[self._read_bytes :].split(b"\n")[:-1]:
            self._read_bytes += len(line) + 1
            name, event = json.loads(line)
            assert "crashed" != event["kind"], f"{name} on {self.host.name}: {event['error']}"
            self.histories[name].append(Event(**event))

    def stragglers(self, condition, timeout=PATIENCE_S):
        """Wait until each history meets the condition. Return the names of those that do not in time."""
        give_up = time.monotonic() + timeout
        while True:
            self.read()
            names = [name for name, history in self.histories.items() if not condition(history)]
            if not names or time.monotonic() > give_up:
                return names
            time.sleep(0.2)

    def expect(self, kind, timeout=PATIENCE_S, **where):
        """Wait until each process has logged such an event."""
        names = self.stragglers(lambda history: history.find(kind, **where), timeout)
        assert not names, f"no event {kind!r} {where} on {self.host.name} from {names}"

    def hand_over(self):
        (self.host.directory / "hand-over").touch()

    def exit(self):
        """End the processes. The host stays up, so its kernel goes on closing their connections."""
        (self.host.directory / "exit").touch()
        assert 0 == self._process.wait(PATIENCE_S)

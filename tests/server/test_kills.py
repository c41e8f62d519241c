"""`zkcoord serve --data` killed at random moments under load, now and then with its disk full."""

import os
import resource
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest
from kazoo.client import KazooClient, KazooState
from kazoo.exceptions import KazooException, NodeExistsError, NoNodeError

from tests.support.samples.seeds import SEED
from tests.support.servers.zookeeper import four_letter, free_port
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Coordinator, ZkCoordError, ZkLock
from zkcoord.errors import GrantLostError

# `python -m tests.tools.full kills` does 200.
KILLS = int(os.environ.get("ZKCOORD_KILLS") or 1)
#: What each client waits between its writes.
PAUSE_S = 0.001 if "ZKCOORD_KILLS" in os.environ else 0.02
SESSION_S = 40.0
#: Every so manieth life of the server has no room for more.
FULL_EVERY = 5

pytestmark = [pytest.mark.system, pytest.mark.timeout(120 + 10 * KILLS)]

# Small steps, so that logs change and disks fill within a second.
SERVE = """
import sys
from zkcoord.cli import main
from zkcoord.server import journal
journal.SNAPSHOT_EVERY, journal.STEP_BYTES, journal.RESERVE_BYTES = 3000, 1 << 18, 1 << 18
sys.exit(main())
"""


class Server:
    """The process, on one port and one folder."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self.port = free_port()
        self.hosts = f"127.0.0.1:{self.port}"
        self.start()

    def start(self) -> None:
        with open(self._data.with_suffix(".log"), "ab") as log:
            command = [
                sys.executable,
                "-c",
                SERVE,
                "serve",
                "--port",
                str(self.port),
                "--data",
                str(self._data),
            ]
            self._process = subprocess.Popen(command, stdout=log, stderr=log)
        wait_until(self._is_ready, 4 * PATIENCE_S)

    def fill_disk(self) -> None:
        """Let no file grow any more."""
        largest = max(path.stat().st_size for path in (self._data / "version-2").iterdir())
        resource.prlimit(self._process.pid, resource.RLIMIT_FSIZE, (largest, resource.RLIM_INFINITY))

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def _is_ready(self) -> bool:
        assert self._process.poll() is None, self._data.with_suffix(".log").read_text()[-2000:]
        try:
            return "Mode" in four_letter("127.0.0.1", self.port, "srvr")
        except OSError:
            return False


class Load:
    """
    Clients that note what they were told, and what cannot be.

    Attributes:
        problems: for people; empty when all is well.
        worked_at: when each client last got something done.
    """

    def __init__(self, hosts: str) -> None:
        self.hosts = hosts
        self.problems: list[str] = []
        self.worked_at: dict[str, float] = {}
        self.outcomes: dict[str, str] = {}  # path → there, gone, unknown, or the other half of a pair
        self.data = b""
        self._is_over = threading.Event()
        self._holders: dict[str, list[str]] = {}
        self._token = 0
        kinds = {"writer": self._write, "zkcoord": self._lock, "kazoo": self._lock_with_kazoo}
        self._threads = [
            threading.Thread(target=work, args=(f"{kind}{number}",))
            for kind, work in kinds.items()
            for number in range(4 if kind == "writer" else 2)
        ]
        for thread in self._threads:
            thread.start()

    def end(self) -> None:
        self._is_over.set()
        for thread in self._threads:
            thread.join()

    def are_back(self, since: float) -> bool:
        """Whether every client has got something done since then."""
        return len(self.worked_at) == len(self._threads) and min(self.worked_at.values()) > since

    def _client(self, name: str) -> KazooClient:
        # By default kazoo waits longer after each failed try: as long again as the server was away.
        patience = {"max_tries": -1, "max_delay": 1.0}
        client = KazooClient(self.hosts, timeout=SESSION_S, connection_retry=patience)
        client.add_listener(
            lambda state: (
                self.problems.append(f"{name} lost its session") if state == KazooState.LOST else None
            )
        )
        client.start(4 * PATIENCE_S)
        return client

    def _write(self, name: str) -> None:
        client = self._client(name)
        number = 0
        while not self._is_over.is_set():
            number += 1
            path = f"/{name}-{number}"
            try:
                self._try(path, "there", client.create, path, self.data)
                if number % 3 == 0 and self.outcomes[path] == "there":
                    self._try(path, "gone", client.delete, path)
                if number % 5 == 0:
                    self._try_pair(client, path)
                self.worked_at[name] = time.monotonic()
                time.sleep(PAUSE_S)
            except (NodeExistsError, NoNodeError) as error:
                self.problems.append(f"{path}: {error!r}")
            except KazooException:  # no answer, or no room
                time.sleep(0.02)
        _end(client)

    def _try(self, path: str, outcome: str, act: Callable[..., object], *arguments: object) -> None:
        self.outcomes[path] = "unknown"
        act(*arguments)
        self.outcomes[path] = outcome

    def _try_pair(self, client: KazooClient, path: str) -> None:
        one, other = f"{path}-a", f"{path}-b"
        self.outcomes[one] = other
        transaction = client.transaction()
        transaction.create(one)
        transaction.create(other)
        if transaction.commit() == [one, other]:
            self.outcomes[one] = self.outcomes[other] = "there"

    def _lock(self, name: str) -> None:
        with Coordinator(self.hosts, session_timeout=SESSION_S) as coordinator:
            while not self._is_over.is_set():
                try:
                    with ZkLock("/locks/zkcoord", timeout=SESSION_S, client=coordinator) as grant:
                        self._hold("zkcoord", name)
                        if grant.token <= self._token:
                            self.problems.append(f"token {grant.token} after {self._token}")
                        self._token = grant.token
                        self._leave("zkcoord", name)
                except GrantLostError as error:
                    self.problems.append(f"{name}: {error}")
                except ZkCoordError:
                    time.sleep(0.02)

    def _lock_with_kazoo(self, name: str) -> None:
        client = self._client(name)
        lock = client.Lock("/locks/kazoo")
        while not self._is_over.is_set():
            try:
                if lock.acquire(timeout=SESSION_S):
                    self._hold("kazoo", name)
                    self._leave("kazoo", name)
                    client.retry(lock.release)
            except KazooException:
                time.sleep(0.02)
        _end(client)

    def _hold(self, lock: str, name: str) -> None:
        holders = self._holders.setdefault(lock, [])
        holders.append(name)
        if len(holders) > 1:
            self.problems.append(f"{lock} is held by {holders}")
        time.sleep(PAUSE_S)

    def _leave(self, lock: str, name: str) -> None:
        self._holders[lock].remove(name)
        self.worked_at[name] = time.monotonic()


def _end(client: KazooClient) -> None:
    client.remove_listener(next(iter(client.state_listeners), None))
    client.stop()
    client.close()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    started = Server(tmp_path / "data")
    yield started
    started.kill()


def test_nothing_acknowledged_is_lost_and_every_lock_goes_on(server: Server) -> None:
    random = Random(SEED)
    load = Load(server.hosts)
    back_s: list[float] = []
    with Coordinator(server.hosts, session_timeout=SESSION_S) as coordinator:
        held = ZkLock("/locks/held", client=coordinator, timeout=4 * PATIENCE_S).acquire()
        wait_until(lambda: load.are_back(0.0), 4 * PATIENCE_S)
        for number in range(1, KILLS + 1):
            if number % FULL_EVERY == 0:
                server.fill_disk()
                load.data = bytes(20_000)
            time.sleep(random.uniform(0.1, 1.0))
            server.kill()
            load.data = b""
            server.start()
            since = time.monotonic()
            wait_until(lambda since=since: load.are_back(since), 8 * PATIENCE_S)
            back_s.append(time.monotonic() - since)
        held.verify(PATIENCE_S)
        held.release()
    load.end()
    client = KazooClient(server.hosts)
    client.start(PATIENCE_S)
    there = {f"/{name}" for name in client.get_children("/")}
    _end(client)

    for path, outcome in load.outcomes.items():
        if outcome in ("there", "gone") and (outcome == "there") != (path in there):
            load.problems.append(f"{path} should be {outcome}")
        if outcome.startswith("/") and (path in there) != (outcome in there):
            load.problems.append(f"half of a transaction is there: {path} or {outcome}")
    # On a machine that does nothing else: at most 5 s.
    print(f"{KILLS} kills, {len(load.outcomes):,} znodes; all clients back after at most {max(back_s):.1f} s")
    assert [] == load.problems

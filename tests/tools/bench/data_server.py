"""
`zkcoord serve --data` beside an installed ZooKeeper, in turns on the same disk.

    python -m tests.tools.bench.data_server

Prints medians, and the ratio to the real server: of a lock's cycle, of writes a second from 32 clients, of memory with
100,000 znodes, and of the time from a start after ``kill -9`` to the first read.
"""

import argparse
import select
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from tests.support.servers.zk_raw import ClosedError, RawClient, create, path_watch
from tests.support.servers.zookeeper import find_classpath, find_java, four_letter, free_port
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Coordinator, ZkLock
from zkcoord.server import records as r
from zkcoord.server.codes import Op
from zkcoord.testing.installed import MAIN_CLASS

CLIENTS = 32
ZNODES = 100_000
SESSION_MS = 40_000


class Server:
    """One of the two; as installed, but for its port and folder."""

    def __init__(self, kind: str, root: Path) -> None:
        self.kind = kind
        self.port = free_port()
        self.hosts = f"127.0.0.1:{self.port}"
        data = root / kind
        config = root / "zoo.cfg"
        config.write_text(
            f"tickTime=2000\ndataDir={data}\nclientPort={self.port}\nclientPortAddress=127.0.0.1\nmaxClientCnxns=0\n"
            "admin.enableServer=false\n4lw.commands.whitelist=*\n"
        )
        self._log = root / f"{kind}.log"
        if kind == "zookeeper":
            self._command = [
                find_java() or "java",
                "-Xmx1000m",
                "-cp",
                find_classpath() or "",
                MAIN_CLASS,
                str(config),
            ]
        else:
            self._command = [sys.executable, "-m", "zkcoord", "serve", "--port", str(self.port)]
            self._command += ["--data", str(data)]
        self.start()

    def start(self) -> None:
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(self._command, stdout=log, stderr=log)
        wait_until(self._is_ready, 4 * PATIENCE_S)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def memory_mb(self) -> float:
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return int(status.partition("VmRSS:")[2].split()[0]) / 1024

    def _is_ready(self) -> bool:
        try:
            return "Mode" in four_letter("127.0.0.1", self.port, "srvr")
        except OSError:
            return False


def cycle(server: Server, coordinator: Coordinator, count: int = 100) -> float:
    """The median time of taking and releasing a free lock, in seconds."""
    lock, times = ZkLock("/locks/cycle", client=coordinator, timeout=PATIENCE_S), []
    for _ in range(count):
        began = time.perf_counter()
        with lock:
            pass
        times.append(time.perf_counter() - began)
    return statistics.median(times)


def writes(server: Server, seconds: float = 1.0) -> float:
    """Writes a second from 32 clients, when each sends its next as soon as the last is answered."""
    clients = [RawClient(server.hosts, timeout_ms=SESSION_MS) for _ in range(CLIENTS)]
    for number, client in enumerate(clients):
        client.call(Op.CREATE, create(f"/w{number}"))
    by_fd = {client.sock.fileno(): (client, number) for number, client in enumerate(clients)}
    poll = select.epoll()
    for fd, (client, number) in by_fd.items():
        poll.register(fd, select.EPOLLIN)
        client.send(Op.SET_DATA, r.SetDataRequest(f"/w{number}", bytes(100), -1))
    done, began = 0, time.perf_counter()
    while time.perf_counter() - began < seconds:
        for fd, _ in poll.poll():
            client, number = by_fd[fd]
            client.receive_frame()
            client.send(Op.SET_DATA, r.SetDataRequest(f"/w{number}", bytes(100), -1))
            done += 1
    took = time.perf_counter() - began
    for client in clients:
        client.receive_frame()
        client.close_session()
    poll.close()
    return done / took


def fill(server: Server) -> None:
    client = RawClient(server.hosts, timeout_ms=SESSION_MS)
    for start in range(0, ZNODES, 1000):
        for number in range(start, start + 1000):
            path = f"/p{start}" if number == start else f"/p{start}/n{number}"
            client.send(Op.CREATE, create(path, bytes(100)))
        for _ in range(1000):
            assert 0 == client.receive(Op.CREATE).error
    client.close()


def ready(server: Server) -> float:
    """Seconds from the start after ``kill -9`` to the first read."""
    server.kill()
    began = time.perf_counter()
    server.start()
    while True:
        try:
            with RawClient(server.hosts, timeout_ms=SESSION_MS) as client:
                assert 0 == client.call(Op.GET_DATA, path_watch(f"/p0/n{999}")).error
            return time.perf_counter() - began
        except ClosedError, OSError:
            time.sleep(0.005)


def compare(name: str, servers: list[Server], measure: Callable[[Server], float], rounds: int) -> None:
    """Measure in turns, and print."""
    found: dict[str, list[float]] = {server.kind: [] for server in servers}
    for turn in range(rounds):
        for server in servers if turn % 2 else reversed(servers):
            found[server.kind].append(measure(server))
    real, ours = found.values()
    ratio = statistics.median(one / other for one, other in zip(ours, real, strict=True))
    print(
        f"{name}: {statistics.median(real):.4g} → {statistics.median(ours):.4g}, ratio {ratio:.2f}",
        flush=True,
    )


def compare_speed(servers: list[Server], rounds: int) -> None:
    locks = {server.kind: Coordinator(server.hosts, session_timeout=SESSION_MS / 1000) for server in servers}
    for server in servers:  # Java is slow at first
        cycle(server, locks[server.kind], 500)
        writes(server, 3.0)
    compare("lock cycle, s", servers, lambda server: cycle(server, locks[server.kind]), rounds)
    compare("writes a second, 32 clients", servers, writes, rounds)
    for coordinator in locks.values():
        coordinator.close()


def compare_restart(servers: list[Server], rounds: int) -> None:
    for server in servers:
        fill(server)
    compare(f"memory with {ZNODES:,} znodes, MB", servers, Server.memory_mb, 1)
    compare("ready after kill -9, s", servers, ready, rounds)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.bench.data_server", description=__doc__)
    parser.add_argument("part", nargs="?", choices=["speed", "restart"], help="only one half of it")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--folder", default="/var/tmp", help="on the disk to measure")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.folder) as root:
        servers = [Server(kind, Path(root)) for kind in ("zookeeper", "zkcoord")]
        try:
            print("real server → ours", flush=True)
            if options.part != "restart":
                compare_speed(servers, options.rounds)
            if options.part != "speed":
                compare_restart(servers, options.rounds)
        finally:
            for server in servers:
                server.kill()


if __name__ == "__main__":
    main()

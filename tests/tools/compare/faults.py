"""One fault each: a holder process, the next one that wants the lock, and what both learn. Times in seconds."""

import contextlib
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.faults.link import Link
from tests.support.servers.databases import PgBouncer, Postgres, Redis
from tests.support.servers.ensemble import Ensemble
from tests.support.waiting import in_thread, wait_until
from tests.tools.compare.subjects import LEASE_S, SUBJECTS, Advisory, Subject, postgres

ROOT = Path(__file__).parents[3]

#: Seconds after which nobody gets the lock, or is told of its loss, any more.
NEVER_S = 2.5 * LEASE_S


@dataclass
class Servers:
    """Where everything runs; ports of the loopback interface. What is not installed is missing."""

    ports: dict[str, Any]
    database: Postgres | None
    clock: Path | None
    ensemble: Ensemble | None = None
    #: Passed by all subjects at once: they share the clock.
    together: threading.Barrier = field(default_factory=lambda: threading.Barrier(1))


class Holder:
    """A process that holds a subject's lock; see `tests.tools.compare.subjects`."""

    def __init__(self, program: str, name: str, port: int, lock: str, database: int, *more: str) -> None:
        command = [sys.executable, "-m", program, name, str(port), lock, str(database)]
        self.process = subprocess.Popen(
            [*command, *more],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            cwd=ROOT,
        )
        self.said: dict[str, tuple[float, int]] = {}
        threading.Thread(target=self._read, daemon=True).start()
        self.token = self.hear("got", 60.0)[1]

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            word, at, value, *_ = line.split()
            self.said[word] = float(at), int(value)

    def hear(self, word: str, timeout: float) -> tuple[float, int]:
        wait_until(lambda: word in self.said, timeout)
        return self.said[word]

    def tell(self, word: str) -> None:
        print(word, file=self.process.stdin, flush=True)

    def write(self) -> bool:
        """Have it write to the database; whether that was let through."""
        self.tell("write")
        return bool(self.hear("wrote", 60.0)[1])


@contextlib.contextmanager
def holding(
    name: str,
    port: int,
    lock: str,
    servers: Servers,
    *more: str,
    program: str = "tests.tools.compare.subjects",
) -> Iterator[Holder]:
    holder = Holder(program, name, port, lock, servers.database.port if servers.database else 0, *more)
    try:
        yield holder
    finally:
        holder.process.kill()
        holder.process.wait()


def next_one(name: str, port: int, lock: str) -> Callable[[], tuple[float, int] | None]:
    """Have somebody else wait for the lock; returns what tells when it was granted, and its token; None = never."""

    def take() -> tuple[float, int]:
        token = SUBJECTS[name](port).acquire(lock)
        return time.monotonic(), token

    taking = in_thread(take)

    def granted() -> tuple[float, int] | None:
        try:
            return taking.result(NEVER_S)
        except TimeoutError:
            return None

    time.sleep(0.5)
    return granted


def overlap(holder: Holder, following: tuple[float, int] | None) -> str:
    """Say for how long both believed that they held it."""
    if following is None:
        return "stays held"
    with contextlib.suppress(AssertionError):
        holder.hear("told", NEVER_S)
    told = holder.said.get("told")
    if told is None:
        return "**two holders, unnoticed**"
    both_s = told[0] - following[0]
    rises = "; token increases" if following[1] > holder.token else ""
    if both_s <= 0:
        return f"notified {-both_s:.1f} s before handover"
    return f"two holders for {both_s:.1f} s{rises}"


def paused(name: str, servers: Servers) -> dict[str, str]:
    """The holder's process stops, as for a garbage collection or a frozen machine, for longer than its lease."""
    port = servers.ports[SUBJECTS[name].store]
    with holding(name, port, "paused", servers) as holder:
        granted = next_one(name, port, "paused")
        holder.process.send_signal(signal.SIGSTOP)
        following = granted()
        holder.process.send_signal(signal.SIGCONT)
        time.sleep(0.5)
        if following is None:
            return {"paused": "stays held", "late write": "–"}
        is_told = "notified on resume" if "told" in holder.said else "**continues unaware**"
        late = "–"
        if servers.database:
            late = "rolled back"
            if holder.write():
                late = "accepted unless tokens are checked" if holder.token else "**accepted**"
        return {"paused": is_told, "late write": late}


def killed(name: str, servers: Servers) -> dict[str, str]:
    """The holder's process is killed."""
    port = servers.ports[SUBJECTS[name].store]
    with holding(name, port, "killed", servers) as holder:
        granted = next_one(name, port, "killed")
        killed_at = time.monotonic()
        holder.process.kill()
        following = granted()
        return {"killed": f"free after {following[0] - killed_at:.1f} s" if following else "**never free**"}


def cut_off(name: str, servers: Servers) -> dict[str, str]:
    """The network loses all packets of the holder."""
    port = servers.ports[SUBJECTS[name].store]
    with contextlib.ExitStack() as stack:
        links = [stack.enter_context(Link(int(one))) for one in str(port).split()]
        holder = stack.enter_context(holding(name, ports_of(links), "cut_off", servers))
        granted = next_one(name, port, "cut_off")
        for link in links:
            link.black_hole()
        return {"partitioned": overlap(holder, granted())}


def stepped(name: str, servers: Servers) -> dict[str, str]:
    """The wall clock of the server steps by an hour."""
    if servers.clock is None:
        return {"clock jump": "not run: no C compiler"}
    port = servers.ports[SUBJECTS[name].store]
    with contextlib.ExitStack() as stack:
        reached, pairs = {"stepped": port}, []
        if SUBJECTS[name].store == "redlock":  # the clock of its first server steps
            others, _, last = port.rpartition(" ")
            link = stack.enter_context(Link(int(last)))
            link.black_hole()
            reached["stepped-and-cut"] = f"{others} {link.port}"
        for lock, ports in reached.items():
            pairs.append(
                (stack.enter_context(holding(name, ports, lock, servers)), next_one(name, port, lock))
            )
        if servers.together.wait(60.0) == 0:
            step(servers.clock, 3600)
        found = [overlap(holder, granted()) for holder, granted in pairs]
        return {"clock jump": ". If a second server is unreachable: ".join(found)}


def ports_of(servers: list[Any]) -> Any:
    return " ".join(str(server.port) for server in servers)


def make_clock(folder: Path) -> Path | None:
    """Return a file through which servers can read their wall clock, see `clocked`; None without a C compiler."""
    clock, compiler = folder / "clock", shutil.which("cc")
    if compiler is None:
        return None
    clock.write_bytes(bytes(8))
    source, library = Path(__file__).with_name("clock.c"), clock.with_name("clock.so")
    done = subprocess.run([compiler, "-shared", "-fPIC", "-O1", str(source), "-o", str(library)], check=False)
    return None if done.returncode else clock


def step(clock: Path, seconds: int) -> None:
    """Step the clock of the servers that were started with this file."""
    with clock.open("r+b") as file:
        file.write(seconds.to_bytes(8, "little", signed=True))


def promoted(name: str, servers: Servers) -> dict[str, str]:
    """The Redis master dies, and a replica that lags behind takes its place."""
    if SUBJECTS[name].store not in ("redis", "redlock"):
        return {}
    others = str(servers.ports[SUBJECTS[name].store]).split()[1:]
    with (
        Redis() as master,
        Link(master.port) as link,
        Redis("--replicaof", "127.0.0.1", str(link.port)) as replica,
    ):
        wait_until(lambda: replica.client().info("replication")["master_link_status"] == "up")
        with Link(master.port) as entry:  # clients find the master through one address, as with Sentinel
            link.black_hole()
            port: Any = " ".join([str(entry.port), *others]) if others else entry.port
            with holding(name, port, "promoted", servers) as holder:
                master.kill()
                replica.client().replicaof("no", "one")
                entry.lead_to(replica.port)
                return {"failover": overlap(holder, next_one(name, port, "promoted")())}


def pooled(name: str, servers: Servers) -> dict[str, str]:
    """40 turns of four clients behind pgbouncer in transaction mode."""
    if SUBJECTS[name].store != "postgres" or servers.database is None:
        return {}
    stuck, inside, twice = 0, 0, 0
    with PgBouncer(servers.database) as pooler:

        def turns() -> None:
            nonlocal stuck, inside, twice
            subject: Subject = SUBJECTS[name](pooler.port)
            for _ in range(10):
                if in_thread(subject.acquire, "pooled").exception(NEVER_S):
                    return
                inside += 1
                twice += inside > 1
                time.sleep(0.002)
                inside -= 1
                stuck += not subject.release()

        with contextlib.suppress(TimeoutError):
            for one in [in_thread(turns) for _ in range(4)]:
                one.result(NEVER_S)
        if SUBJECTS[name] is Advisory:  # its stuck locks must not disturb the other faults
            with postgres(servers.database.port) as connection:
                connection.execute(
                    "SELECT pg_terminate_backend(pid) FROM pg_locks"
                    " WHERE locktype = 'advisory' AND objid = hashtext('pooled')::oid"
                )
    result = f"{twice} double grants and {stuck} failed releases in 40 turns"
    return {"pgbouncer": f"**{result}**" if stuck or twice else result}


def clocked(server: Any, clock: Path | None) -> Any:
    """Have a server read its wall clock through a file."""
    if clock is not None:
        server.environment = clock_variables(clock)
    return server


def clock_variables(clock: Path | None) -> dict[str, str]:
    """Return the environment in which a program reads its wall clock through this file."""
    return {"LD_PRELOAD": str(clock.with_name("clock.so")), "CLOCK_FILE": str(clock)} if clock else {}


FAULTS = {
    "paused": paused,
    "killed": killed,
    "partitioned": cut_off,
    "clock": stepped,
    "failover": promoted,
    "pooler": pooled,
}

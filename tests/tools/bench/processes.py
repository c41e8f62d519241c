"""The processes of a run: a real ZooKeeper as one has it in production, and workers that are commanded line by line."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from tests.support.servers.databases import PgBouncer, Postgres
from tests.support.servers.transports import pem_file
from tests.support.servers.zookeeper import ZooKeeperServer, four_letter, free_port
from tests.tools.bench.subjects import NO_TLS, POOLED, REDIS, SQL, SUBJECTS, TLS

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
JARS = [
    Path("/usr/share/java") / name
    for name in ("curator-recipes.jar", "curator-framework.jar", "curator-client.jar", "zookeeper.jar")
]

#: Curator's mutex, where javac and Debian's jars are.
CURATOR = "curator"

#: The tests' server is told to start fast and stay small; this one to run fast, as anybody's does.
JAVA_OPTIONS = ("-XX:TieredStopAtLevel=4", "-Xmx1g")


class AtRevision(str):
    """
    The name of one of zkcoord's subjects, whose processes import the zkcoord of another folder.

    A case supports it by starting each subject's processes with `kind_of` and `environment_of`.
    """

    kind: str
    folder: str

    def __new__(cls, kind: str, revision: str, folder: str) -> AtRevision:
        subject = super().__new__(cls, f"{kind} at {revision}")
        subject.kind, subject.folder = kind, folder
        return subject


def kind_of(subject: str) -> str:
    """Return a subject's name without its revision."""
    return subject.kind if isinstance(subject, AtRevision) else subject


def environment_of(subject: str) -> dict[str, str] | None:
    """Return the environment for a subject's process; None for ours. The benchmark is always the working tree's."""
    if not isinstance(subject, AtRevision):
        return None
    # Without a safe path, Python looks in the current directory first.
    return {**os.environ, "PYTHONSAFEPATH": "1", "PYTHONPATH": os.pathsep.join([subject.folder, str(ROOT)])}


class Worker:
    """
    One worker process.

    Attributes:
        cpu_s: the processor time that it took for its last answer.
    """

    cpu_s: float

    def __init__(self, command: list[str], subject: str = "") -> None:
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL if command[0] == "java" else None,
            text=True,
            bufsize=1,
            cwd=ROOT,
            env=environment_of(subject),
        )
        try:
            self.answer()
        except RuntimeError:
            self.close()
            raise

    def send(self, *words: object) -> None:
        """Give a command."""
        assert self._process.stdin is not None
        self._process.stdin.write(" ".join(map(str, words)) + "\n")

    def answer(self) -> Any:
        """Wait for the answer."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"a worker has ended: {self._process.args!r}")
        answer, self.cpu_s = json.loads(line)
        return answer

    def ask(self, *words: object) -> Any:
        """Give a command and wait for its answer."""
        self.send(*words)
        return self.answer()

    def peak_mb(self) -> list[float]:
        """Return the peak of its resident memory as one sample; none where the system does not tell."""
        status = Path(f"/proc/{self._process.pid}/status")
        lines = status.read_text().splitlines() if status.exists() else []
        return [int(line.split()[1]) / 1024 for line in lines if line.startswith("VmHWM:")]

    def close(self) -> None:
        """End it by the end of its input, or else."""
        with suppress(BrokenPipeError):
            assert self._process.stdin is not None
            self._process.stdin.close()
        try:
            self._process.wait(20)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()


class RedisServer:
    """A Redis of our own, which keeps nothing on disk."""

    def __init__(self) -> None:
        port = free_port()
        self.hosts = f"127.0.0.1:{port}"
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        if not any("Ready to accept connections" in line for line in self._process.stdout):
            raise RuntimeError("redis-server has ended before it was ready")

    def close(self) -> None:
        """End it."""
        self._process.terminate()
        self._process.communicate()


class Lab:
    """The servers, and what makes workers for it. A context manager."""

    def __enter__(self) -> Lab:
        self._classes = Path(tempfile.mkdtemp(prefix="zkcoord-bench-"))
        self.server = ZooKeeperServer(java_options=JAVA_OPTIONS)
        self.server.start()
        self.redis = RedisServer() if REDIS else None
        self._more = ExitStack()
        self._paths = 0
        return self

    def __exit__(self, *error: object) -> None:
        self._more.close()
        self.server.stop()
        if self.redis is not None:
            self.redis.close()
        shutil.rmtree(self._classes, ignore_errors=True)

    @cached_property
    def postgres(self) -> str:
        """Where a PostgreSQL server listens, started for those who ask."""
        return f"127.0.0.1:{self._postgres.port}"

    @cached_property
    def pooler(self) -> str:
        """Where a pgbouncer before that server listens."""
        return f"127.0.0.1:{self._more.enter_context(PgBouncer(self._postgres)).port}"

    @cached_property
    def _postgres(self) -> Postgres:
        return self._more.enter_context(Postgres())

    @cached_property
    def secure(self) -> dict[str, str]:
        """By subject, where a ZooKeeper listens that also offers TLS, started for those who ask."""
        port = free_port()
        config = {
            "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
            "secureClientPort": str(port),
            "secureClientPortAddress": "127.0.0.1",
        }
        for store in ("ssl.keyStore", "ssl.trustStore"):
            config |= {f"{store}.type": "PEM", f"{store}.location": pem_file()}
        server = ZooKeeperServer(config=config, java_options=JAVA_OPTIONS)
        server.start()
        self._more.callback(server.stop)
        return dict.fromkeys(TLS, f"127.0.0.1:{port}") | dict.fromkeys(NO_TLS, server.hosts)

    def has(self, subject: str) -> bool:
        """Whether it can be measured here."""
        return subject in SUBJECTS or (subject == CURATOR and self._has_curator)

    def path(self) -> str:
        """Return a path that nobody has used."""
        self._paths += 1
        return f"/bench-{self._paths}"

    @contextmanager
    def workers(
        self, subject: str, count: int = 1, path: str | None = None, via: str | None = None
    ) -> Iterator[list[Worker]]:
        """Workers of one subject on one path; by default on one of their own. `via` is the address of a proxy."""
        command = self._command(kind_of(subject), path or self.path(), via)
        made: list[Worker] = []
        try:
            made.extend(Worker(command, subject) for _ in range(count))
            yield made
        finally:
            for worker in made:
                worker.close()

    def packets(self) -> tuple[int, int]:
        """Return how many packets the server has received and sent so far."""
        text = four_letter("127.0.0.1", self.server.port, "mntr")
        found = dict(line.split("\t")[:2] for line in text.splitlines() if "\t" in line)
        return int(found["zk_packets_received"]), int(found["zk_packets_sent"])

    def system_calls(self, subject: str, cycles: int) -> int:
        """Have a process start, do so many cycles and end; returns the system calls of all that, as strace counts."""
        counts = self._classes / "system-calls"
        worker = Worker(["strace", "-fc", "-Ucalls", "-o", str(counts), *self._command(subject, self.path())])
        worker.ask("cycle", cycles)
        worker.close()
        return int(counts.read_text().split()[-2])  # the last line is "N total"

    def _command(self, subject: str, path: str, via: str | None = None) -> list[str]:
        if subject == CURATOR:
            jars = os.pathsep.join([str(self._classes), *map(str, JARS)])
            return ["java", "-Xmx256m", "-cp", jars, "CuratorBench", self.server.hosts, path]
        server = self.redis if self.redis is not None and subject in REDIS else self.server
        hosts = self.postgres if subject in SQL else server.hosts
        hosts = self.secure[subject] if subject in TLS | NO_TLS else hosts
        hosts = self.pooler if subject in POOLED else hosts
        return [sys.executable, "-m", "tests.tools.bench.worker", subject, via or hosts, path]

    @cached_property
    def _has_curator(self) -> bool:
        """Whether it is installed; if so, its worker is compiled now."""
        if shutil.which("javac") is None or not all(jar.exists() for jar in JARS):
            return False
        command = [
            *(
                "javac",
                "-J-XX:TieredStopAtLevel=1",
                "-proc:none",
                "-d",
                str(self._classes),
                "-cp",
                os.pathsep.join(map(str, JARS)),
            ),
            str(HERE / "CuratorBench.java"),
        ]
        subprocess.run(command, check=True, capture_output=True, timeout=90)
        return True

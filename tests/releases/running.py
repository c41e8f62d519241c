"""Installs a release, and runs the `programs` on it or on today's code."""

import json
import os
import subprocess
import sys
import sysconfig
import venv
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.waiting import PATIENCE_S
from zkcoord.server import EmbeddedServer

REPOSITORY = Path(__file__).parents[2]
PROGRAMS = Path(__file__).with_name("programs")


@dataclass(frozen=True)
class Host:
    """An interpreter with some zkcoord, the ZooKeeper that it uses and the folder that it works in."""

    python: str
    hosts: str
    folder: Path

    def start(self, *words, **options):
        env = {name: value for name, value in os.environ.items() if not name.startswith("ZKCOORD_")}
        env |= {"ZKCOORD_HOSTS": self.hosts, "PATH": f"{Path(self.python).parent}{os.pathsep}{env['PATH']}"}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "encoding": "utf-8"}
        return _ended(subprocess.Popen(words, env=env, cwd=self.folder, **pipes, **options))

    def call(self, program, *arguments):
        """Return what ``module.function`` of the programs returns."""
        with self.start(self.python, "-I", PROGRAMS, program) as process:
            output = process.communicate(json.dumps(arguments), 4 * PATIENCE_S)[0]
        assert 0 == process.returncode, f"{program} failed: see stderr"
        return json.loads(output.splitlines()[-1])

    @contextmanager
    def waiting(self, store):
        """Hold a lock; gives a function that starts a waiter with a label."""
        with self.start(self.python, "-I", PROGRAMS, "sharing.wait_in_line") as process:
            print(json.dumps([store]), file=process.stdin, flush=True)
            process.stdout.readline()
            yield lambda label: print(label, file=process.stdin, flush=True)
            process.communicate(timeout=PATIENCE_S)
        assert 0 == process.returncode, "the holder failed: see stderr"

    @contextmanager
    def holding(self, store, program="sharing.hold"):
        """Hold each kind of lock; gives their names."""
        with self.start(self.python, "-I", PROGRAMS, program) as process:
            print(json.dumps([store]), file=process.stdin, flush=True)
            yield json.loads(process.stdout.readline())
            process.communicate(timeout=PATIENCE_S)
        assert 0 == process.returncode, "the holder failed: see stderr"


@contextmanager
def _ended(process):
    with process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def fresh_host(python=sys.executable, **server_options):
    """Give a `Host` with a server and a folder of its own."""
    with TemporaryDirectory() as folder, EmbeddedServer(**server_options) as server:
        yield Host(python, server.hosts, Path(folder))


def check_out(release, folder):
    """Write the files of a commit or tag into a new folder."""
    folder.mkdir()
    archive = subprocess.run(["git", "archive", release], cwd=REPOSITORY, stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


def install(folder, *requirements):
    """Make a virtual environment; return its interpreter."""
    venv.create(folder, symlinks=True)
    python = str(folder / "bin" / "python")
    subprocess.run(
        [sys.executable, "-m", "pip", "--python", python, "install", "-q", *requirements],
        check=True,
    )
    return python


def beside_these_packages(release, folder):
    """Return an interpreter with a release from git and the packages of this environment. It needs no index."""
    source = check_out(release, folder / "source")
    venv.create(folder / "venv", symlinks=True)
    packages = sysconfig.get_path("purelib", "venv", {"base": folder / "venv"})
    Path(packages, "release.pth").write_text(f"{source}\n{sysconfig.get_path('purelib')}\n")
    return str(folder / "venv" / "bin" / "python")


def install_release(release, folder):
    """Install it from git, with its files in ``folder/source``; return its interpreter."""
    source = check_out(release, folder / "source")
    return install(
        folder / "venv",
        f"{source}[celery,cli,metrics,otel,testing]",
        "redis",
        "sqlalchemy",
        "psycopg[binary]",
        "pymysql",
        "asyncpg",
        "greenlet",
        "django",
    )

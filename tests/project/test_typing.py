"""What type checkers make of a user's code."""

import json
import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support.plugins.type_checkers import pyright as pyright

pytest.importorskip("mypy")

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]  # mypy is much work for a busy machine

SOURCE = """
from zkcoord import AsyncGrant, AsyncZkReadWriteLock, Grant, ZkReadWriteLock, locked
from zkcoord import AsyncSqlGrant, AsyncSqlLock, SqlGrant, SqlLock
from zkcoord import AsyncReadWriteLock, AsyncSemaphore, ReadWriteLock, Semaphore
from zkcoord.recipes import AsyncScheduler, Scheduler, once

@locked("/a/{order_id}")
def plain(order_id: int, *, region: str = "eu") -> str:
    return region

@locked("/a", timeout=0, on_busy="skip")
def skipped(order_id: int) -> str:
    return "x"

@locked("/a", grant="grant", linger=2.0, label="x")
def granted(order_id: int, *, grant: Grant) -> str:
    return str(grant.token)

@locked("/a", timeout=0, on_busy="skip", grant="grant")
def granted_skipped(order_id: int, *, grant: Grant) -> str:
    return str(grant.token)

@locked("/a", lock=lambda path, **options: ZkReadWriteLock(path, **options).read)
def reading() -> int:
    return 1

class Shop:
    @locked("/a/{self.name}/{order_id}")
    def ship(self, order_id: int) -> str:
        return "x"

    @staticmethod
    @locked("/a/{order_id}")
    def static(order_id: int) -> str:
        return "x"

    @classmethod
    @locked("/a")
    def of_class(cls, order_id: int) -> str:
        return "x"

@locked("/a/{order_id}", on_lost="signal")
async def waiting(order_id: int) -> str:
    return "x"

@locked("/a", timeout=0, on_busy="skip", grant="grant")
async def waiting_skipped(order_id: int, *, grant: AsyncGrant) -> str:
    return "x"

@locked("/a", lock=lambda path, **options: AsyncZkReadWriteLock(path, **options).read)
async def reading_too() -> int:
    return 1

@once("/a", slot="hour")
def report(shop: int) -> str:
    return "x"

@once("/a", slot="hour")
async def report_too(shop: int) -> str:
    return "x"

@once("/a", slot="hour", grant="grant", attempts=5)
def fenced(*, grant: SqlGrant) -> str:
    grant.fence(object())
    return "x"

@once("/a", slot="hour", slot_arg="slot", attempt="attempt")
async def numbered(slot: str, attempt: int) -> str:
    return slot

class Command:
    @once("/a", slot="hour", slot_arg="slot")
    def handle(self, *args: str, slot: str) -> None: ...

def write(grant: SqlGrant | AsyncSqlGrant) -> None:
    grant.fence(object())

Scheduler(fenced, Command().handle)
AsyncScheduler(numbered)
write(SqlLock("/a").acquire())
reveal_type(fenced())  # -> str | None
report()  # error
once("/a", slot="hour", atempts=1)  # error

async def main() -> None:
    write(await AsyncSqlLock("/a").acquire())
    reveal_type(await numbered())  # -> str | None
    reveal_type(await report_too(1))  # -> str | None
    reveal_type(await waiting(1))  # -> str
    reveal_type(await waiting_skipped(1))  # -> str | None
    reveal_type(await reading_too())  # -> int
    await waiting("1")  # error
    reveal_type(await AsyncSemaphore("/a", permits=2).acquire(permits=2))  # -> zkcoord._lock.grant_async.AsyncGrant
    reveal_type(await AsyncReadWriteLock("/a").try_upgrade())  # -> zkcoord._lock.grant_async.AsyncGrant | None

reveal_type(Semaphore("/a", permits=None).try_acquire(permits=2))  # -> zkcoord._lock.grant.Grant | None
reveal_type(Semaphore("/a", permits=2).available())  # -> int
reveal_type(ReadWriteLock("/a").read.acquire())  # -> zkcoord._lock.grant.Grant
reveal_type(ZkReadWriteLock("/a").try_upgrade())  # -> zkcoord._stores.zookeeper.locks.grant.ZkGrant | None
Semaphore("/a", permits=2, lease=5)  # error
ReadWriteLock("/a").acquire()  # error
ReadWriteLock("/a").write.revoke()  # error

reveal_type(report(1))  # -> str | None
reveal_type(plain(1, region="us"))  # -> str
reveal_type(skipped(1))  # -> str | None
reveal_type(granted(1))  # -> str
reveal_type(granted_skipped(1))  # -> str | None
reveal_type(reading())  # -> int
reveal_type(Shop().ship(1))  # -> str
reveal_type(Shop.static(1))  # -> str
reveal_type(Shop.of_class(1))  # -> str
plain("1")  # error
plain()  # error
Shop().ship("1")  # error
locked("/a", nonsense=1)  # error
locked("/a", timeout="1")  # error
"""

REVEALED = re.compile(r'^\S+?:(\d+): note: Revealed type is "(.*)"$', re.MULTILINE)
ERROR = re.compile(r"^\S+?:(\d+): error: ", re.MULTILINE)


def check(source: str, folder: Path) -> str:
    """Return what mypy says to a user, who has none of our stubs for kazoo."""
    root = Path(__file__).resolve().parents[2]
    page, settings = folder / "user.py", folder / "mypy.ini"
    page.write_text(source, "utf-8")
    settings.write_text(
        f"[mypy]\nstrict = True\nmypy_path = {root}\nfollow_imports = silent\n"
        "[mypy-kazoo.*]\nignore_missing_imports = True\n"
    )
    cache = root / ".mypy_cache" / "users"
    # In this process, mypy would change the garbage collector and the recursion limit for all later tests.
    command = [sys.executable, "-m", "mypy", "--config-file", settings, "--cache-dir", cache, page]
    done = subprocess.run(command, capture_output=True, text=True)
    assert "" == done.stderr
    return done.stdout


def test_decorator_keeps_the_types(tmp_path: Path) -> None:
    output = check(SOURCE, tmp_path)

    lines = list(enumerate(SOURCE.splitlines(), 1))
    wanted = {number: line.partition("# -> ")[2] for number, line in lines if "# -> " in line}
    revealed = {
        int(number): re.sub(r"\b(?:builtins|collections\.abc|typing)\.", "", shown)
        for number, shown in REVEALED.findall(output)
    }
    assert wanted == revealed, output
    assert {number for number, line in lines if line.endswith("# error")} == {
        int(number) for number in ERROR.findall(output)
    }, output


MESSAGES = """
from zkcoord._runtime.mail import Inbox

def discard(path: str, is_whole: bool) -> None: ...

inbox = Inbox()
inbox.put((discard, "/a", True))
inbox.put((discard, True, "/a"))  # error
inbox.put((discard, "/a"))  # error
inbox.put((discard, "/a", True, None))  # error
inbox.put((discard, None, True))  # error
"""


def test_a_message_to_a_background_thread_must_fit_its_function(tmp_path: Path) -> None:
    output = check(MESSAGES, tmp_path)

    wrong = {number for number, line in enumerate(MESSAGES.splitlines(), 1) if line.endswith("# error")}
    assert wrong == set(map(int, ERROR.findall(output))), output


WRONG = """
from kazoo.client import KazooClient
from zkcoord import AsyncZkLock, Coordinator, ZkLock, ZkReadWriteLock, ZkSemaphore, configure, locked
from zkcoord import hold_until_commit
from zkcoord.recipes import RunOnce, ServiceRegistry
from zkcoord import ZkLok  # error
from zkcoord.recipes import LeaderElektion  # error
from zkcoord.testing import Histry  # error
from zkcoord.znodes import folow  # error

client = KazooClient()
ZkLock("/a", client=client, dialect="kazoo")
ZkReadWriteLock("/a", client=Coordinator(kazoo=client), dialect="kazoo")
ZkLock("/a", client=5)  # error
ZkSemaphore("/a", client="localhost:2181")  # error
Coordinator(kazoo=5)  # error
ZkLock("/a", dialect="curatr")  # error
AsyncZkLock("/a", dialect="curatr")  # error
ZkReadWriteLock("/a", dialect="curator-latch")  # error
AsyncZkLock("/a", on_lost="cancl")  # error
locked("/a", dialect="curatr")  # error
locked("/a", on_lost="cancl")  # error
RunOnce("/a", busy="wiat")  # error
ServiceRegistry("/a").pick("web", "randm")  # error
configure(hosts="zk1:2181", session_timeout=10, kazoo=None)
configure(hots="zk1:2181")  # error
configure(session_timeout="10")  # error
ZkLock("/a").acquire(True, 5)  # error

class Proxy:  # as Django's `connection`
    def __getattr__(self, item: str) -> object: ...

hold_until_commit(ZkLock("/a"), Proxy())
hold_until_commit(ZkLock("/a"), 5)  # error
"""


def test_wrong_names_clients_and_dialects_are_errors_though_kazoo_has_no_types(tmp_path: Path) -> None:
    output = check(WRONG, tmp_path)

    wrong = {number for number, line in enumerate(WRONG.splitlines(), 1) if line.endswith("# error")}
    assert wrong == {int(number) for number in ERROR.findall(output)}, output


@pytest.mark.slow
def test_pyright_accepts_a_kazoo_client_as_it_sees_it(tmp_path: Path, pyright: list[str]) -> None:
    """Unlike mypy, it reads the types of kazoo from its code. In an editor, each such lock was marked as an error."""
    settings = {"include": ["user.py"], "extraPaths": [str(Path(__file__).resolve().parents[2])]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    (tmp_path / "user.py").write_text("""
from kazoo.client import KazooClient
from zkcoord import Coordinator, ZkLock

client = KazooClient()
ZkLock("/a", client=client)
Coordinator(kazoo=client)
ZkLock("/a", client=5)
""")
    command = [*pyright, "--pythonpath", sys.executable]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ["8"] == re.findall(r"user\.py:(\d+):\d+ - error", done.stdout), done.stdout + done.stderr


@pytest.mark.slow
def test_pyright_knows_the_type_of_every_public_name(tmp_path: Path, pyright: list[str]) -> None:
    root = Path(__file__).resolve().parents[2]
    # As after an installation; and without types of kazoo, all that comes from there would count as unknown.
    installed = {path.name: path for path in Path(sysconfig.get_path("purelib")).iterdir()}
    installed |= {"zkcoord": root / "zkcoord", "kazoo-stubs": root / "stubs" / "kazoo"}
    for name, path in installed.items():
        (tmp_path / name).symlink_to(path)
    (tmp_path / "celery-stubs").mkdir()  # Celery ships none either
    (tmp_path / "celery-stubs" / "__init__.pyi").write_text("class Task: ...\n")

    done = subprocess.run(
        [*pyright, "--verifytypes", "zkcoord", "--ignoreexternal"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert "Type completeness score: 100%" in done.stdout, done.stdout + done.stderr


STOPS = """
import asyncio
from zkcoord.recipes import AsyncLeaderElection, AsyncPartitioner, AsyncScheduler, AsyncWorkQueue

def on_signal(a: AsyncLeaderElection, b: AsyncPartitioner, c: AsyncScheduler, d: AsyncWorkQueue) -> None:
    a.stop()
    b.stop()
    c.stop()
    d.stop(timeout=5)
    a.stop(timeout="5")  # error

async def main(election: AsyncLeaderElection) -> bool:
    await asyncio.create_task(election.stop())
    return await election.stop()

class Own(AsyncScheduler):
    async def stop(self, timeout: object = None) -> bool:
        return await super().stop()
"""


@pytest.mark.slow
def test_a_signal_handler_need_not_await_stop(tmp_path: Path, pyright: list[str]) -> None:
    wrong = [str(number) for number, line in enumerate(STOPS.splitlines(), 1) if line.endswith("# error")]
    output = check(STOPS, tmp_path)
    assert wrong == ERROR.findall(output), output

    settings = {"include": ["user.py"], "extraPaths": [str(Path(__file__).resolve().parents[2])]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    command = [*pyright, "--pythonpath", sys.executable]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert wrong == re.findall(r"user\.py:(\d+):\d+ - error", done.stdout), done.stdout + done.stderr

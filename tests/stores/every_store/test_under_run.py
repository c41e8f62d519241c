"""A program under ``zkcoord run``: its job can be run again, and it never waits for the command's lock."""

import re
import shlex
import shutil
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.subprocesses import cli
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Semaphore, ZkLock
from zkcoord._runtime import clock
from zkcoord.recipes import SlotFailedError, once
from zkcoord.recipes._jobs.reruns import how_to_rerun
from zkcoord.recipes._jobs.slot_names import check_slot
from zkcoord.recipes._jobs.slots import slot_at

STORES = pytest.mark.parametrize("kind", ["zookeeper", "redis", "postgres", "sqlite"])
SLOT = "0 0 1 1 *"


@pytest.fixture
def path():
    return f"/test-{uuid.uuid4().hex[:12]}"


def under_run(hosts, options, source, **variables):
    command = "run", *options, "--", sys.executable, "-W", "error::ResourceWarning", "-c", source
    return cli.finish(cli.start(hosts, *command, env=variables))


JOB = """
import asyncio, os, sqlite3
from contextlib import closing
from zkcoord.recipes import once

def report(end):
    print("on_end", end.outcome)

def work(grant, slot, attempt):
    grant.check()
    given = str(grant.token), slot, str(attempt)
    assert given == tuple(os.environ[f"ZKCOORD_{name}"] for name in ("LOCK_TOKEN", "SLOT", "ATTEMPT"))
    if file := os.environ["ZKCOORD_HOSTS"].partition("sqlite:///")[2]:
        with closing(sqlite3.connect(file)) as connection:
            connection.execute("BEGIN")
            grant.fence(connection)
    if os.environ.get("BROKEN"):
        raise OSError("the bank is down")
    return "billed"

async def work_async(**given):
    return work(**given)

options = {"grant": "grant", "slot_arg": "slot", "attempt": "attempt", "on_end": report}
job = once(os.environ["JOB"], slot="0 0 1 1 *", attempts=1, client=os.environ.get("CLIENT"), **options)
for _ in range(2):
    print(asyncio.run(job(work_async)()) if os.environ.get("ASYNC") else job(work)())
"""


@pytest.mark.system
@STORES
def test_the_command_that_the_error_names_runs_the_function_again(kind, hosts_of, use, path):
    hosts = use(hosts_of(kind))
    job = once(path, slot=SLOT, attempts=1, fail_everywhere=True, late=400 * 86_400)(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        job()
    with pytest.raises(SlotFailedError) as raised:
        job()
    options = shlex.split(re.search("`zkcoord run (.*) -- COMMAND`", raised.value.__notes__[0])[1])

    code, out, err = under_run(hosts, options, JOB, JOB=path, BROKEN="1")
    assert (1, "on_end failed\n", True) == (code, out, "the bank is down" in err), err
    with pytest.raises(SlotFailedError):
        job()
    is_async = "1" * (kind in ("redis", "sqlite"))
    assert (0, "on_end done\nbilled\nNone\n", "") == under_run(hosts, options, JOB, JOB=path, ASYNC=is_async)
    assert job() is None


@pytest.mark.system
def test_the_function_may_know_the_store_by_another_address_but_not_use_another(hosts_of, path):
    hosts, options = hosts_of("postgres"), ["--slot", SLOT, "--again", path]
    same = hosts.replace("postgres://", "postgresql+psycopg://")
    assert (0, "on_end done\nbilled\nNone\n", "") == under_run(hosts, options, JOB, JOB=path, CLIENT=same)
    code, out, err = under_run(hosts, options, JOB, JOB=path, CLIENT=hosts_of("redis"))
    assert (1, "", True) == (code, out, "this function uses another store" in err), err


CATCHES_THE_LOSS = """
import os, sqlite3
from contextlib import closing, suppress
from zkcoord import GrantLostError
from zkcoord.recipes import once

@once(os.environ["JOB"], slot="0 0 1 1 *", grant="grant", on_end=lambda end: print(end.outcome))
def job(grant):
    file = os.environ["ZKCOORD_HOSTS"].removeprefix("sqlite:///")
    with closing(sqlite3.connect(file, isolation_level=None)) as connection, suppress(GrantLostError):
        connection.execute("DELETE FROM zkcoord_locks WHERE name = ?", [grant.path])
        connection.execute("BEGIN")
        grant.fence(connection)

job()
"""


@pytest.mark.system
def test_a_function_that_catches_a_refused_fence_is_not_done(hosts_of, use, path):
    hosts = use(hosts_of("sqlite"))
    code, out, err = under_run(hosts, ["--slot", SLOT, "--again", path], CATCHES_THE_LOSS, JOB=path)
    assert (True, False) == (code != 0, "done" in out), err
    assert "Traceback" not in err or "GrantLostError" in err


@pytest.mark.system
def test_without_again_the_function_is_refused(hosts_of, path):
    code, out, err = under_run(
        hosts_of("sqlite"),
        ["--slot", SLOT, "--attempts", "1", path],
        JOB,
        JOB=path,
    )
    assert (1, "", True) == (code, out, "AlreadyHeldError: the `zkcoord run` around" in err), err


@pytest.mark.system
@pytest.mark.parametrize("is_async", ["", "1"])
def test_again_with_another_path_says_that_the_function_has_not_run(hosts_of, use, path, is_async):
    hosts = use(hosts_of("sqlite"))
    assert once(path, slot=SLOT, late=400 * 86_400)(lambda: "billed")()
    options = ["--slot", SLOT, "--again", f"{path}-in-crontab"]
    code, out, err = under_run(hosts, options, JOB, JOB=path, ASYNC=is_async)
    assert (0, "None\nNone\n") == (code, out), err
    assert f"around this process is for {path}-in-crontab" in err
    assert f"--again {path} -- COMMAND" in err


def test_a_late_start_names_the_command_too(zk_fake_store, monkeypatch):
    job = once("/job", slot="CRON_TZ=UTC 0 0 1 1 *", attempts=1)(lambda: 1 / 0)
    monkeypatch.setattr(clock, "wall", lambda: 1_800_000_000.0)
    with pytest.raises(ZeroDivisionError):
        job()
    monkeypatch.setattr(clock, "wall", lambda: 1_800_000_000.0 + 86_400)
    with pytest.raises(
        SlotFailedError, match=re.escape("`zkcoord run --slot 'CRON_TZ=UTC 0 0 1 1 *' --again /job --")
    ):
        job()


@pytest.fixture
def zone(monkeypatch):
    def set_zone(name):
        monkeypatch.setenv("TZ", name)
        time.tzset()

    yield set_zone
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    "slot",
    [
        *("30 1 * * *", "daily", "day", "week", "month", "hour", "5m", "CRON_TZ=Asia/Tokyo day"),
        *("CRON_TZ=Asia/Tokyo 30 1 * * *", ["30 1 * * *", "Mon *-*-* 09:00"]),
    ],
    ids=str,
)
def test_the_command_means_the_same_slot_in_a_shell_with_another_zone(slot, zone):
    """Django sets its TIME_ZONE only within its own process."""
    now = clock.utc()
    zone("Pacific/Auckland")
    meant = slot_at(check_slot(slot), now.astimezone())
    words = shlex.split(how_to_rerun("/job", meant).split("`")[1])
    zone(words[0].removeprefix("TZ=") if words[0] != "zkcoord" else "America/Lima")
    found = slot_at(check_slot(words[-5]), now.astimezone())
    assert meant.plan == found.plan
    assert (meant.name, meant.schedule) == (found.name, found.schedule)


LOCKS = """
import asyncio, os, zkcoord

path, store = os.environ["ZKCOORD_LOCK_PATH"], os.environ["STORE"]

def make(kind, prefix="", **options):
    return getattr(zkcoord, prefix + store + kind)(path, **options)

async def in_task(lock):
    async with lock:
        pass

def outcome(call):
    try:
        grant = call()
    except zkcoord.AlreadyHeldError as error:
        assert "the `zkcoord run` around this process" in str(error)
        return "refused, as a timeout" if isinstance(error, zkcoord.AcquireTimeoutError) else "refused"
    return "granted" if grant and grant.release() else "busy"

for call in os.environ["CALLS"].splitlines():
    print(outcome(lambda: eval(call)))
"""

OUTCOMES = {
    "": {
        'make("Lock").acquire()': "refused",
        'make("Lock").acquire(timeout=3600)': "refused, as a timeout",
        'make("Lock").try_acquire()': "busy",
        'asyncio.run(in_task(make("Lock", "Async")))': "refused",
        "zkcoord.locked(path)(print)()": "refused",
        'zkcoord.SqlLock(path, client=os.environ["OTHER"]).acquire()': "granted",
    },
    "--shared": {
        'make("ReadWriteLock").read.acquire()': "granted",
        'make("ReadWriteLock").write.acquire()': "refused",
    },
    "--exclusive": {'make("ReadWriteLock").read.acquire()': "refused"},
    "--permits 2/3": {
        'make("Semaphore", permits=3).acquire()': "granted",
        'make("Semaphore", permits=3).acquire(permits=2)': "refused",
        'make("Semaphore", permits=None).acquire()': "granted",
        'make("Semaphore", permits=None).acquire(permits=2)': "refused",
    },
}


@pytest.mark.system
@pytest.mark.parametrize(("kind", "store"), [("zookeeper", "Zk"), ("redis", "Redis"), ("sqlite", "Sql")])
@pytest.mark.parametrize("options", OUTCOMES)
def test_an_acquire_that_would_wait_for_the_command_raises_at_once(
    kind, store, options, hosts_of, path, tmp_path
):
    calls = OUTCOMES[options]
    variables = {"STORE": store, "CALLS": "\n".join(calls), "OTHER": f"sqlite:///{tmp_path}/other.db"}
    code, out, err = under_run(hosts_of(kind), [*options.split(), path], LOCKS, **variables)
    assert (0, [*calls.values()]) == (code, out.splitlines()), err


BEHIND_A_WAITER = """
import os, sys, zkcoord

sys.stdin.read()
zkcoord.Semaphore(os.environ["ZKCOORD_LOCK_PATH"], permits=None).acquire(timeout=5)
"""


@pytest.mark.system
@pytest.mark.parametrize("kind", ["zookeeper", "sqlite"])
def test_a_waiter_does_not_add_to_the_stored_limit_of_a_semaphore(kind, hosts_of, use, path):
    hosts = use(hosts_of(kind))
    semaphore = Semaphore(path, permits=1)
    command = "run", "--permits", "1/1", path, "--", sys.executable, "-c", BEHIND_A_WAITER
    with ThreadPoolExecutor() as pool, cli.start(hosts, *command, stdin=subprocess.PIPE) as process:
        wait_until(semaphore.queue)
        waiter = pool.submit(lambda: semaphore.acquire(timeout=PATIENCE_S).release())
        wait_until(lambda: 2 == len(semaphore.queue()))
        _, _, err = cli.finish(process)
        waiter.result()
    assert "HeldByRunError" in err


BESIDE_ANOTHER_HOLDER = """
import os, sys, zkcoord

sys.stdin.read()
semaphore = zkcoord.Semaphore(os.environ["ZKCOORD_LOCK_PATH"], permits=None)
semaphore.acquire(permits=int(sys.argv[1]), timeout=0.5)
"""


@pytest.mark.system
@pytest.mark.parametrize("kind", ["zookeeper", "sqlite"])
@pytest.mark.parametrize(("wanted", "error"), [("2", "HeldByRunError"), ("1", "AcquireTimeoutError")])
def test_a_holder_above_a_lowered_limit_neither_adds_to_it_nor_waits(
    kind, wanted, error, hosts_of, use, path
):
    hosts = use(hosts_of(kind))
    semaphore = Semaphore(path, permits=None)
    semaphore.resize(3)
    command = "run", "--permits", "1/3", path, "--", sys.executable, "-c", BESIDE_ANOTHER_HOLDER, wanted
    with cli.start(hosts, *command, stdin=subprocess.PIPE) as process:
        wait_until(semaphore.queue)
        grant = semaphore.acquire(permits=2)
        semaphore.resize(2)
        _, _, err = cli.finish(process)
        grant.release()
    assert error in err


WAITERS = {
    "threads": "import sys, zkcoord\nwith zkcoord.ZkLock(sys.argv[1], timeout=60): pass",
    "asyncio": "import asyncio, sys, zkcoord\nasync def main():\n"
    "    async with zkcoord.AsyncZkLock(sys.argv[1], timeout=60): pass\nasyncio.run(main())",
    "command": "import sys\nfrom zkcoord.cli import app\nsys.exit(app.run(['run', '-q', sys.argv[1], 'true']))",
}


@pytest.mark.system
@pytest.mark.skipif(not shutil.which("setsid"), reason="setsid is not installed")
@pytest.mark.parametrize("front", WAITERS)
def test_daemon_may_wait_for_the_lock_of_the_run_that_has_started_it(front, hosts_of, use, path, tmp_path):
    hosts, code = use(hosts_of("zookeeper")), tmp_path / "code"
    daemon = f"{shlex.join([sys.executable, '-c', WAITERS[front], path])}; echo $? > {code}"
    script = f"setsid sh -c {shlex.quote(daemon)} > /dev/null 2>&1 & read _"
    with cli.start(hosts, "run", "--shell", path, script, stdin=subprocess.PIPE) as process:
        wait_until(lambda: code.exists() or 2 == len(ZkLock(path).queue()))
        assert not code.exists()
        cli.finish(process)
    assert "0\n" == wait_until(lambda: code.exists() and code.read_text())


@pytest.mark.system
@pytest.mark.skipif(not shutil.which("setsid"), reason="setsid is not installed")
def test_nested_run_in_another_session_warns_that_it_may_wait_forever(tmp_path):
    inner = shlex.join([sys.executable, "-m", "zkcoord", "run", "/a", "true"])
    script = f"setsid {inner} 2> {tmp_path}/said & read _"
    hosts, said = f"sqlite:///{tmp_path}/locks.db", tmp_path / "said"
    with cli.start(hosts, "run", "--shell", "/a", script, stdin=subprocess.PIPE) as process:
        wait_until(lambda: said.exists() and "both wait forever" in said.read_text())
        cli.finish(process)


NESTED_JOB = """
import asyncio, os, sys
from zkcoord.recipes import once

async def work():
    pass

os.setsid()
job = once(sys.argv[1], slot="v1")
asyncio.run(job(work)()) if sys.argv[2] == "asyncio" else job(print)()
print("returned")
"""


@pytest.mark.system
@pytest.mark.parametrize(("kind", "caller"), [("zookeeper", "threads"), ("sqlite", "asyncio")])
def test_nested_job_in_another_session_warns_and_waits(kind, caller, hosts_of, path, tmp_path):
    said = tmp_path / "said"
    script = f"{shlex.join([sys.executable, '-c', NESTED_JOB, path, caller])} > {said} 2>&1 & read _; true"
    command = "run", "--slot", "v1", "--shell", path, script
    with cli.start(hosts_of(kind), *command, stdin=subprocess.PIPE) as process:
        wait_until(lambda: said.exists() and "both wait forever" in said.read_text())
        cli.finish(process)
    wait_until(lambda: "returned" in said.read_text())

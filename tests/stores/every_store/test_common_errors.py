"""The errors that users meet most name the process or the mistake, and what to do, on every store."""

import asyncio
import os
import re
import socket
import sys
from contextlib import contextmanager
from errno import ECONNREFUSED

import pytest

import zkcoord as package
from tests.support.servers.sites import look_at
from tests.support.subprocesses import cli
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireTimeoutError,
    ConnectionLostError,
    Coordinator,
    LimitMismatchError,
    QueueConflictError,
    ZkLock,
    ZkMultiLock,
    ZkReadWriteLock,
    znodes,
)
from zkcoord._core.conflicts import foreign_children_error
from zkcoord._lock.timeout_messages import describe_process
from zkcoord._stores.leases.error_kinds import connection_lost_error
from zkcoord._stores.sql import url as sql_url
from zkcoord.cli.common import mistyped_path
from zkcoord.errors import explain

PROCESS = f"{socket.gethostname()}, pid {os.getpid()}"

#: What a conflict calls each kind of lock.
KINDS = {"plain": "a plain lock", "write": "a read/write lock", "permit": "a semaphore"}


def make(hosts, kind, path, prefix="", permits=1, **options):
    store = "Zk" if "://" not in hosts else "Redis" if hosts.startswith("redis") else "Sql"
    if store != "Zk":
        options["client"] = hosts
    if kind == "plain":
        return getattr(package, f"{prefix}{store}Lock")(path, **options)
    if kind == "permit":
        return getattr(package, f"{prefix}{store}Semaphore")(path, permits=permits, **options)
    return getattr(getattr(package, f"{prefix}{store}ReadWriteLock")(path, **options), kind)


def error_of(kind, lock, timeout=PATIENCE_S):
    with pytest.raises(kind) as caught:
        lock.acquire(timeout=timeout)
    return caught.value


@contextmanager
def waiting(hosts, lock, held):
    """Have `lock` wait behind the lock `held`, which is held in the block."""
    with held:
        waiter = in_thread(lambda: lock.acquire().release())
        wait_until(lambda: len(look_at(hosts, lock.path)) == 2)
        yield
    waiter.result(PATIENCE_S)


@pytest.fixture
def zookeeper(hosts_of, use):
    return use(hosts_of("zookeeper"))


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
    return port


@pytest.fixture
def on_terminal(zkcoord, monkeypatch):
    """As `zkcoord`, with these streams on a terminal; gives the exit code and the lines of stderr."""

    def call(*arguments, streams=("stdout", "stderr")):
        with monkeypatch.context() as patch:
            for name in streams:
                patch.setattr(getattr(sys, name), "isatty", lambda: True)
            code, _, err = zkcoord(*arguments)
        return code, [line for line in err.splitlines() if "waiting for answers" not in line]

    return call


# --- a timeout


@pytest.mark.timing
@pytest.mark.parametrize("kind", KINDS)
def test_a_timeout_names_the_holder(anywhere, path, kind):
    with make(anywhere, kind, path, owner="other", label="nightly\x1b[2J report"):
        error = error_of(AcquireTimeoutError, make(anywhere, kind, path), 0.5)

    cause, hint = error.__notes__
    assert cause.startswith(f"{path} is held by {PROCESS}, thread ")
    assert cause.endswith(r' ("nightly\x1b[2J report")')
    assert hint.startswith(f"hint: `zkcoord why {path}`")
    assert re.fullmatch(r"the lock was not acquired within [\d.]+ s: 1 ahead", str(error))
    assert f"pid {os.getpid()}" in error.holder


@pytest.mark.timing
def test_a_timeout_of_a_task_names_the_holder(anywhere, path):
    async def main():
        async with make(anywhere, "plain", path, "Async", owner="other"):
            await make(anywhere, "plain", path, "Async").acquire(timeout=0.5)

    with pytest.raises(AcquireTimeoutError, match=re.escape(f"{path} is held by {PROCESS}, task ")):
        asyncio.run(main())


@pytest.mark.timing
@pytest.mark.parametrize("kind", KINDS)
def test_a_timeout_behind_a_waiter_does_not_blame_it(anywhere, path, kind):
    held, waiter = (make(anywhere, kind, path, owner=name) for name in ("culprit", "innocent"))
    with waiting(anywhere, waiter, held):
        text = explain(error_of(AcquireTimeoutError, make(anywhere, kind, path), 0.5))

    assert ("://" in anywhere, False, False) == ("culprit" in text, "innocent" in text, "_c_" in text), text
    assert f"`zkcoord why {path}`" in text


@pytest.mark.timing
def test_a_reader_does_not_call_a_waiting_writer_the_holder(zookeeper, path):
    reader, writer = ZkReadWriteLock(path, owner="reader").read, ZkReadWriteLock(path, owner="writer").write
    with waiting(zookeeper, writer, reader):
        error = error_of(AcquireTimeoutError, ZkReadWriteLock(path).read, 0.5)

    assert error.__notes__[0].startswith(f"{path} is held or awaited by a writer: {PROCESS}")


@pytest.mark.timing
def test_a_multi_lock_names_the_path_that_is_held(zookeeper, path):
    with ZkLock(f"{path}/b", owner="other"):
        error = error_of(AcquireTimeoutError, ZkMultiLock([f"{path}/a", f"{path}/b"]), 0.5)

    assert error.__notes__[0].startswith(f"{path}/b is held by {PROCESS}")


@pytest.mark.parametrize(
    ("data", "process"),
    [
        (b"", ""),
        (b"10.0.0.5", "10.0.0.5"),
        (b"web-1\n\x1b", r'"web-1\n\x1b"'),
        (b'{"v":1,"host":"a\\nb","pid":"x","owner":"election-1f"}', r"a\nb"),
    ],
)
def test_data_of_other_programs_is_escaped(data, process):
    assert process == describe_process(data)


# --- another kind of lock, and another limit


@pytest.mark.parametrize(
    ("held", "asked"), [(one, other) for one in KINDS for other in KINDS if one != other]
)
def test_a_conflict_names_the_kind_and_no_znode(anywhere, path, held, asked):
    with make(anywhere, held, path, owner="other"):
        error = error_of(QueueConflictError, make(anywhere, asked, path))

    cause, hint = error.__notes__
    is_known = held == "plain" and "://" in anywhere
    assert cause.startswith(f"{path} is {KINDS[held]}{f', held by {PROCESS}' if is_known else ''}")
    assert (True, True) == (hint.startswith("hint: use "), KINDS[held] in hint)
    assert not re.search("_c_|remove", explain(error))
    assert 1 == len(error.children)


def test_a_conflict_names_only_unknown_znodes():
    children = "_c_1-__READ__0000000000", "_c_2-permit-0000000001", "0\n", "lock--000000001"

    error = foreign_children_error("/a", children)

    assert ["/a is a read/write lock and a semaphore", r"/a has '0\n', 'lock--000000001'"] == error.__notes__[
        :2
    ]
    assert (children, False) == (error.children, "remove" in explain(error))


def test_resize_names_the_kind_and_no_znode(anywhere, path, zkcoord):
    with make(anywhere, "plain", path):
        code, _, err = zkcoord("resize", path, "3")

    assert (64, True, False) == (code, "is a plain lock" in err, "_c_" in err), err


@pytest.mark.system
@pytest.mark.parametrize("kind", ["write", "permit"])
def test_the_option_that_a_conflict_advises_works(zookeeper, path, spawn, kind):
    with make(zookeeper, "read" if kind == "write" else kind, path, permits=2):
        err = spawn(zookeeper, "run", path, "true").communicate(timeout=PATIENCE_S)[1]
        options = re.search("hint: use `zkcoord run (.*?)`", err)[1].split()

        assert 1 == err.count("\n")
        assert 0 == spawn(zookeeper, "run", *options, path, "true").wait(PATIENCE_S)


def test_a_wrong_limit_has_one_hint(anywhere, path):
    with make(anywhere, "permit", path, permits=2):
        error = error_of(LimitMismatchError, make(anywhere, "permit", path, permits=5))

    assert "the semaphore has 2 permits, not 5" == str(error)
    assert [path, "hint: give permits=None to use the recorded limit, or call resize(5)"] == error.__notes__


# --- no server, and no driver


@pytest.mark.timing
@pytest.mark.parametrize("form", ["{}", "redis://{}", "postgresql://app@{}/shop"])
def test_a_closed_port_is_named_first(form, closed_port, use, zkcoord, on_terminal):
    hosts = use(form.format(f"127.0.0.1:{closed_port}"))
    error = error_of(ConnectionLostError, make(hosts, "plain", "/a"), 1)
    code, _, piped = zkcoord("locks", "--timeout", "0.5")
    lines = on_terminal("locks", "--timeout", "0.5")[1]

    assert re.match(
        "connection refused: (no ZooKeeper server has answered|the server was unavailable)", str(error)
    )
    assert ("127.0.0.1" not in str(error), "\n" not in explain(error)) == (True, True)
    assert (69, 1, True) == (code, piped.count("\n"), piped.startswith("zkcoord: connection refused: ")), (
        piped
    )
    assert lines[-1].startswith("hint: check the host"), lines


@pytest.mark.parametrize(
    ("problem", "is_closed"),
    [
        (
            f"(2003, \"Can't connect to MySQL server on 'db' ([Errno {ECONNREFUSED}] Connection refused)\")",
            True,
        ),
        (f"(2003, \"Can't connect to MySQL server on 'db:3306' ({ECONNREFUSED})\")", True),
        (f"OSError: Multiple exceptions: [Errno {ECONNREFUSED}] Connect call failed ('::1', 5432)", True),
        ("[WinError 10061] No connection could be made because the target machine actively refused it", True),
        ("TimeoutError: no answer in time", False),
    ],
)
def test_each_drivers_words_for_a_closed_port_are_known(problem, is_closed):
    text = "connection refused: the server was unavailable" if is_closed else "no answer"

    assert text == str(connection_lost_error("no answer", problem))


def test_a_refusal_before_the_last_connect_is_not_the_cause(zookeeper, monkeypatch):
    with Coordinator(zookeeper) as coordinator, monkeypatch.context() as patch:
        coordinator.connect(PATIENCE_S)
        patch.setattr(Coordinator, "last_problem", "socket connection error: Connection refused")
        patch.setattr(type(coordinator._session), "silent_s", lambda *_: 5.0)

        assert str(coordinator.error_for()).startswith("no ZooKeeper server has answered")


@pytest.mark.parametrize(
    ("option", "scheme", "cure"),
    [
        ("--hosts", "postgresql", 'the module psycopg: pip install "psycopg[binary]"'),
        ("ZKCOORD_HOSTS", "mysql", 'the module pymysql: pip install "pymysql[rsa]"'),
        ("--hosts", "postgresql+psycopg2", "the module psycopg2: pip install psycopg2-binary"),
        ("--hosts", "redis", "the redis package: pip install redis"),
    ],
)
def test_a_missing_driver_names_the_option_and_the_package(
    option, scheme, cure, closed_port, use, zkcoord, monkeypatch
):
    for module in ("redis", *sql_url._PACKAGES):
        monkeypatch.setitem(sys.modules, module, None)  # its import fails
    url = f"{scheme}://127.0.0.1:{closed_port}/0"
    use(url if option == "ZKCOORD_HOSTS" else "")

    code, _, err = zkcoord("holders", "/a", *([option, url] if option.startswith("--") else []))

    assert (64, True, True) == (
        code,
        err.startswith(f"zkcoord: {option} "),
        err.endswith(f"needs {cure}\n"),
    ), err


# --- on a terminal


def run_on_terminal(hosts, *arguments):
    """Return the lines that `zkcoord run`, which forks, writes to a real terminal."""
    return cli.on_terminal(hosts, "run", *arguments, "true").finish()[1].decode().splitlines()


@pytest.mark.system
def test_a_hint_has_its_own_line_only_on_a_terminal(zookeeper, path, spawn):
    with make(zookeeper, "permit", path, permits=2):
        error, hint = run_on_terminal(zookeeper, "--permits", "1/5", path)
        piped = spawn(zookeeper, "run", "--permits", "1/5", path, "true").communicate(timeout=PATIENCE_S)[1]

    assert f"zkcoord: {path}: the semaphore has 2 permits, not 5" == error
    assert hint.startswith("hint: give --permits K")
    assert f"zkcoord: the semaphore has 2 permits, not 5; {path}; {hint}\n" == piped


@pytest.mark.timing
@pytest.mark.system
def test_run_names_the_holder_on_a_terminal(zookeeper, path):
    with ZkLock(path):
        _, cause, hint = run_on_terminal(zookeeper, "--wait", "0.5", path)

    assert (True, True) == (cause.startswith(f"{path} is held by {PROCESS}"), hint.startswith("hint: "))


@pytest.mark.parametrize(("typed", "meant"), [("lokcs", "locks"), ("HOLDER", "holders"), ("qqq", None)])
def test_a_mistyped_command_gets_a_suggestion(zkcoord, on_terminal, typed, meant):
    code, lines = on_terminal(typed)
    error = f"Error: No such command {typed!r}."

    assert (64, f"hint: did you mean `zkcoord {meant}`?" if meant else error) == (code, lines[-1])
    assert (f"{error} Did you mean `zkcoord {meant}`?" if meant else error) == zkcoord(typed)[2].splitlines()[
        -1
    ]


@pytest.fixture
def orders(zookeeper, path, monkeypatch):
    monkeypatch.setattr(mistyped_path, "_TIMEOUT_S", PATIENCE_S)
    with ZkLock(f"{path}/locks/orders"):
        znodes.create(f"{path}/locks/order")
        yield


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("/locks/ordrs", "/locks/orders"),
        ("/lokcs/ORDERS", "/locks/orders"),
        ("/locks/order", None),
        ("/locks/stock", None),
        ("/lokcs/stock", None),
    ],
)
def test_a_mistyped_path_gets_a_suggestion(orders, path, on_terminal, typed, meant):
    code, lines = on_terminal("holders", path + typed)

    hints = [line for line in lines if "did you mean" in line]
    assert (0, [f"hint: did you mean {path}{meant}?"] if meant else []) == (code, hints)


@pytest.mark.parametrize(
    ("options", "streams"), [([], ["stdout"]), ([], ["stderr"]), (["--json"], ["stdout", "stderr"])]
)
def test_a_script_gets_no_suggestion(orders, path, on_terminal, options, streams):
    lines = on_terminal("holders", f"{path}/locks/ordrs", *options, streams=streams)[1]

    assert "did you mean" not in "".join(lines)


def test_a_suggestion_that_takes_too_long_is_left_out(orders, path, on_terminal, monkeypatch):
    monkeypatch.setattr(mistyped_path, "_TIMEOUT_S", 0.0)

    code, lines = on_terminal("holders", f"{path}/locks/ordrs")

    assert (0, False) == (code, "did you mean" in "".join(lines))

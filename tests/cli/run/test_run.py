"""``zkcoord run``, ``elect`` and ``lock-hold`` as real processes, with pipes and on a terminal."""

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

import pytest
from kazoo.security import make_acl, make_digest_acl

from tests.support.faults.sessions import members
from tests.support.subprocesses import cli, programs
from tests.support.subprocesses.processes import is_alive
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ZkLock, ZkReadWriteLock, ZkSemaphore
from zkcoord._lock.identity import RUN_PIDS_VARIABLE
from zkcoord.cli.common import exit_codes
from zkcoord.cli.run.loop import NAMES_VARIABLE, inherited_environment

pytestmark = [
    pytest.mark.system,
    pytest.mark.servers("embedded"),
    pytest.mark.skipif(os.name != "posix", reason="the command needs POSIX"),
]


@pytest.fixture
def zkcoord(hosts):
    """``zkcoord(*arguments, stdin="", **environment)``: run it as a process; gives exit code, stdout, stderr."""

    def call(*arguments, stdin="", **env):
        done = programs.run(
            [*cli.PROGRAM, *map(str, arguments)], env=cli.environment(hosts, **env), input=stdin
        )
        return done.returncode, done.stdout, done.stderr

    return call


@pytest.fixture
def start(hosts):
    """``start(*arguments)``: a process that is killed at the test's end."""
    started = []

    def begin(*arguments, **env):
        process = cli.start(hosts, *map(str, arguments), env=env)
        started.append(process)
        return process

    yield begin
    for process in started:
        process.kill()
        process.communicate()


def wait_for_members(zk, path, count):
    wait_until(lambda: len(members(zk, path)) == count)


def test_server_that_is_gone_at_the_deadline_is_not_called_busy(proxy, coordinator, zk, path):
    with ZkLock(path, client=coordinator):
        waiting = cli.start(proxy.hosts, "run", "--wait", "4", path, "--", "true")
        wait_for_members(zk, path, 2)
        proxy.cut()
        code, _, err = cli.finish(waiting)
    assert exit_codes.UNAVAILABLE == code
    assert "no ZooKeeper server has answered since 20" in err
    assert f"asked: {proxy.hosts} " in err


# --- a run that goes well


@pytest.mark.smoke
def test_command_runs_with_stdin_environment_and_its_exit_code(zkcoord, zk, path):
    script = "cat; printenv ZKCOORD_LOCK_PATH ZKCOORD_LOCK_TOKEN ZKCOORD_LOCK_MODE; exit 7"

    code, out, err = zkcoord(
        "run",
        path,
        "--",
        "sh",
        "-c",
        script,
        stdin="from stdin\n",
        ZKCOORD_LOCK_TOKEN="old",
        ZKCOORD_LOCK_PATH="x",
    )

    first, given_path, token, mode = out.splitlines()
    assert (7, "", "from stdin", path, "lock") == (code, err, first, given_path, mode)
    assert int(token) > 0
    assert [] == members(zk, path)


def test_znodes_get_the_acl_that_was_asked_for(zkcoord, zk, path, root):
    mine = make_digest_acl("app", "s3cret", all=True)
    looker = make_digest_acl("ops", "l00k", read=True)
    acl = f"digest:{mine.id.id}:cdrwa digest:{looker.id.id}:r"

    assert 0 == zkcoord("run", path, "--", "true", ZKCOORD_AUTH="digest:app:s3cret", ZKCOORD_ACL=acl)[0]

    zk.add_auth("digest", "app:s3cret")
    assert [mine, looker] == zk.get_acls(path)[0]
    zk.delete(root, recursive=True)


def test_znodes_of_a_login_are_open_to_all_only_on_request(zkcoord, zk, path):
    words, login = ("run", path, "--", "true"), {"ZKCOORD_AUTH": "digest:app:s3cret"}
    assert exit_codes.USAGE == zkcoord(*words, **login)[0]
    assert zk.exists(path) is None

    assert 0 == zkcoord(*words, **login, ZKCOORD_ACL="world:anyone:cdrwa")[0]

    assert [make_acl("world", "anyone", all=True)] == zk.get_acls(path)[0]


@pytest.mark.smoke
def test_lock_is_held_and_labelled_while_the_command_runs(start, coordinator, path, tmp_path):
    ready = tmp_path / "ready"
    process = start("run", path, "--", "sh", "-c", trap(ready, "TERM", "exit 0"))
    wait_until(ready.exists)

    (member,) = ZkLock(path, client=coordinator).queue()

    assert ("sh", process.pid, "MainThread") == (member.label, member.pid, member.thread)
    process.terminate()
    assert 0 == cli.finish(process)[0]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL, signal.SIGUSR1])
def test_death_by_a_signal_is_128_and_its_number(zkcoord, path, number):
    assert 128 + number == zkcoord("run", path, "--", "sh", "-c", f"kill -{int(number)} $$")[0]


@pytest.mark.timing
def test_command_that_cannot_run_is_never_a_success(zkcoord, zk, path, tmp_path):
    plain = tmp_path / "plain"
    plain.write_text("no script\n")

    assert exit_codes.NOT_FOUND == zkcoord("run", path, "no-such-command-anywhere")[0]
    assert exit_codes.NOT_EXECUTABLE == zkcoord("run", path, plain)[0]
    assert exit_codes.NOT_EXECUTABLE == zkcoord("run", path, tmp_path)[0]
    assert exit_codes.USAGE == zkcoord("run", path)[0]
    assert exit_codes.USAGE == zkcoord("run", "/", "true")[0]
    assert exit_codes.USAGE == zkcoord("run", path, "true", "--", "true")[0]
    assert exit_codes.USAGE == zkcoord("run", path, "--wait", "5", "true")[0]
    assert exit_codes.USAGE == zkcoord("run", "--shared", "--permits", "1/2", path, "true")[0]
    assert exit_codes.USAGE == zkcoord("run", "--permits", "1/2", "--dialect", "kazoo", path, "true")[0]
    assert exit_codes.USAGE == zkcoord("run", "--conflict-exit-code", "0", path, "true")[0]
    assert (
        exit_codes.UNAVAILABLE
        == zkcoord("run", "--hosts", "127.0.0.1:1", "--timeout", "0.5", path, "true")[0]
    )
    assert [] == members(zk, path)


def test_empty_name_of_a_command_is_said_not_to_exist(zkcoord, path):
    missing = (exit_codes.NOT_FOUND, "", "zkcoord: '': No such file or directory\n")
    assert missing == zkcoord("run", path, "--", "", "x")


@pytest.mark.usefixtures("executable_tmp")
def test_script_without_a_line_that_names_its_shell_runs_as_under_cron(zkcoord, path, tmp_path):
    script, foreign = tmp_path / "script", tmp_path / "foreign"
    script.write_text('echo "$1"; exit 3\n')
    foreign.write_bytes(b"\x7fELF\0\0")
    for file in (script, foreign):
        file.chmod(0o755)

    assert (3, "a b\n", "") == zkcoord("run", path, script, "a b")
    assert exit_codes.NOT_EXECUTABLE == zkcoord("run", path, foreign)[0]


def test_shell_is_off_until_asked_for(zkcoord, path):
    assert (0, "a | b; $HOME\n", "") == zkcoord("run", path, "--", "echo", "a | b; $HOME")
    assert (0, "A\n", "") == zkcoord("run", "--shell", path, "--", "echo a | tr a-z A-Z")
    code, _out, err = zkcoord("run", path, "--", "echo a | tr a-z A-Z")
    assert (exit_codes.NOT_FOUND, True) == (code, "--shell" in err)


def test_options_of_the_command_are_its_own(zkcoord, path):
    assert (0, "--wait -x\n", "") == zkcoord("run", path, "echo", "--wait", "-x")
    assert (0, "-- --shell\n", "") == zkcoord("run", path, "--wait", "5", "--", "echo", "--", "--shell")


def test_shared_exclusive_and_permits_take_the_locks_of_the_library(zkcoord, coordinator, hosts, path):
    both = ZkReadWriteLock(path, client=coordinator)
    with both.read.acquire():
        assert 0 == zkcoord("run", "-s", "-w", "0", path, "true")[0]
        assert exit_codes.BUSY == zkcoord("run", "-x", "-w", "0", path, "true")[0]
        assert exit_codes.USAGE == zkcoord("run", "-w", "0", path, "true")[0]  # not the same kind of lock
    with both.write.acquire():
        assert exit_codes.BUSY == zkcoord("run", "-s", "-w", "0", path, "true")[0]
    pool = ZkSemaphore(f"{path}-pool", permits=3, client=coordinator)
    with pool.acquire(permits=2):
        assert 0 == zkcoord("run", "--permits", "1/3", "-w", "0", pool.path, "true")[0]
        assert 0 == zkcoord("run", "--permits", "1", "-w", "0", pool.path, "true")[0]
        assert exit_codes.BUSY == zkcoord("run", "--permits", "2/3", "-w", "0", pool.path, "true")[0]
        code, _out, err = zkcoord("run", "--permits", "1/4", "-w", "0", pool.path, "true")
        assert exit_codes.USAGE == code
    nowhere = cli.environment("127.0.0.1:1")  # the hosts may have come from --hosts
    subprocess.run(err.partition("to change the limit to 4: ")[2], shell=True, check=True, env=nowhere)
    assert 0 == zkcoord("run", "--permits", "1/4", "-w", "0", pool.path, "true")[0]


def test_busy_codes(zkcoord, coordinator, zk, path):
    with ZkLock(path, client=coordinator).acquire():
        for arguments, code in (
            (["--wait", "0"], exit_codes.BUSY),
            (["--wait", "0", "-E", "9"], 9),
            (["--wait", "0", "--quiet"], exit_codes.BUSY),
            (["--wait", "1500ms", "--quiet"], exit_codes.WAIT_ENDED),
            (["--wait", "2"], exit_codes.WAIT_ENDED),
            (["--wait", "1500ms", "--conflict-exit-code", "9"], 9),
            (["--grace", "60"], exit_codes.USAGE),  # before the wait
        ):
            found, out, err = zkcoord("run", *arguments, path, "echo", "ran")

            assert (code, "") == (found, out)
            assert ("--quiet" not in arguments) == len(err.splitlines())
        assert 1 == len(members(zk, path))


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs a full disk")
def test_log_on_a_full_disk_changes_neither_exit_codes_nor_the_hold(hosts, coordinator, path, tmp_path):
    def begin(*command):
        env = cli.environment(hosts, PYTHONUNBUFFERED="")
        return subprocess.Popen([*cli.PROGRAM, "run", *command], stderr=full, env=env)

    ready, done = tmp_path / "ready", tmp_path / "done"
    with open("/dev/full", "w") as full:
        asked = begin(path, "--", "sh", "-c", trap(ready, "TERM", f"sleep 0.3; echo x > {done}; exit 5"))
        wait_until(ready.exists)
        late = begin("--wait", "0", "-E", "9", path, "--", "true")
        assert 9 == late.wait(cli.END_S)

        assert ZkLock(path, client=coordinator).revoke(wait=PATIENCE_S)

        assert done.exists()
        assert 5 == asked.wait(cli.END_S)


@pytest.mark.parametrize("command", [["run", "--"], ["lock-hold"]])
def test_lock_is_given_back_on_request_although_nobody_reads_stderr(hosts, coordinator, path, command):
    """As in ``zkcoord run … 2>&1 | less``, while somebody reads the first page."""
    name, *dashes = command
    reader, writer = os.pipe()
    arguments = [*cli.PROGRAM, name, path, *dashes, *(["sleep", "60"] if dashes else [])]
    with subprocess.Popen(
        arguments, stdout=subprocess.DEVNULL, stderr=writer, env=cli.environment(hosts)
    ) as process:
        try:
            lock = ZkLock(path, client=coordinator)
            wait_until(lambda: any(member.holds for member in lock.queue()))
            os.set_blocking(writer, False)
            with suppress(BlockingIOError):
                while True:
                    os.write(writer, b"x")
            os.set_blocking(writer, True)

            assert lock.revoke(wait=PATIENCE_S)
        finally:
            process.kill()
            os.close(reader)
            os.close(writer)


@pytest.mark.parametrize("command", [["run", "--", "sh", "-c", "echo up; exec sleep 60"], ["lock-hold"]])
def test_reason_for_the_end_does_not_wait_for_the_log(hosts, coordinator, path, command):
    patch = "import runpy, time; from zkcoord._runtime.callbacks import write_later\n"
    patch += "write_later(lambda: time.sleep(600)); runpy.run_module('zkcoord', run_name='__main__')"
    name, *rest = command
    process = cli.start(hosts, name, path, *rest, program=[sys.executable, "-c", patch])
    try:
        assert process.stdout.readline()
        assert ZkLock(path, client=coordinator).revoke(wait=PATIENCE_S)
        assert f"another client asked for {path}" in cli.finish(process)[2]
    finally:
        process.kill()


def test_command_is_dead_before_the_release_whatever_goes_wrong(hosts, zk, path, tmp_path):
    pid = tmp_path / "pid"
    patch = "import sys, time, zkcoord, zkcoord.cli.run.loop as loop; close = zkcoord.Coordinator.close\n"
    patch += "zkcoord.Coordinator.close = lambda *a, **k: (time.sleep(1), close(*a, **k))\n"
    patch += "loop.CommandRun._forward = None; sys.exit(zkcoord.cli.main())"
    script = f"trap '' TERM; echo $$ > {pid}; while :; do sleep 0.05; done"
    process = cli.start(hosts, "run", path, "--", "sh", "-c", script, program=[*cli.PROGRAM[:1], "-c", patch])
    wait_until(lambda: pid.exists() and pid.read_text())

    process.send_signal(signal.SIGUSR1)

    wait_for_members(zk, path, 0)
    assert not is_alive(int(pid.read_text()))
    assert 0 != cli.finish(process)[0]


def test_command_whose_noted_output_nobody_reads_ends_as_it_does_without_us(start, path):
    process = start("run", "--note-output", path, "--", "yes")
    process.stdout.readline()
    process.stdout.close()

    assert 128 + signal.SIGPIPE == process.wait(cli.END_S)


def test_noted_output_is_complete_however_late_it_is_read(start, path, zk):
    size = 120_000  # more than fits into one pipe
    process = start("run", "--note-output", path, "--", "sh", "-c", f"head -c {size} /dev/zero | tr '\\0' x")
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(3.0)
    assert not members(zk, path)

    assert size == len(process.stdout.read())
    assert 0 == process.wait(cli.END_S)


@pytest.mark.skipif(shutil.which("setsid") is None, reason="needs setsid")
@pytest.mark.parametrize("option", ["--note-output", "--slot=1"])
def test_daemon_that_left_the_group_may_write_on(start, path, tmp_path, option):
    ready, go, alive = (tmp_path / name for name in ("ready", "go", "alive"))
    daemon = f"echo x > {ready}; until [ -e {go} ]; do sleep 0.05; done; echo late; echo x > {alive}"
    script = f"setsid sh -c '{daemon}' & until [ -e {ready} ]; do sleep 0.05; done"
    process = start("run", option, path, "--", "sh", "-c", script)
    assert 0 == process.wait(cli.END_S)

    go.touch()

    wait_until(alive.exists)


#: Leaves the command's group by the function of `os` that is named, and after TERM works on until it is let go.
STEP = """
import os, pathlib, signal, sys, time
os.chdir(sys.argv[1])
getattr(os, sys.argv[2])()
signal.signal(signal.SIGTERM, lambda *_: pathlib.Path("told").touch())
pathlib.Path("pid").write_text(str(os.getpid()))
for _ in range(3000):
    if not os.path.exists("go"):
        time.sleep(0.02)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets the supervisor adopt orphans")
@pytest.mark.parametrize(
    ("command", "leaves_by", "end"),
    [
        ("run", "setpgrp", "term"),
        ("run", "setpgrp", "exit"),
        ("run", "setsid", "revoke"),
        ("run", "setsid", "crash"),
        ("elect", "setsid", "term"),
    ],
)
def test_lock_is_held_until_a_step_outside_the_group_has_ended(
    start, coordinator, zk, path, tmp_path, command, leaves_by, end
):
    pid, last = tmp_path / "pid", {"exit": "exit", "crash": "kill -9 $$"}.get(end, "wait")
    script = f'trap "exit 0" TERM; "$@" & until [ -s {pid} ]; do sleep 0.05; done; {last}'
    step = sys.executable, "-c", STEP, tmp_path, leaves_by
    process = start(command, path, "--", "sh", "-c", script, "sh", *step)
    wait_until(lambda: pid.exists() and pid.read_text())
    if end == "term":
        process.terminate()
    elif end == "revoke":
        revoking = in_thread(lambda: ZkLock(path, client=coordinator).revoke(wait=PATIENCE_S))

    wait_until((tmp_path / "told").exists)
    assert members(zk, path) or not is_alive(int(pid.read_text()))
    if command == "run":  # the other step needs KILL
        (tmp_path / "go").touch()

    wait_until(lambda: not members(zk, path))
    assert not is_alive(int(pid.read_text()))
    assert (137 if end == "crash" else 0) == process.wait(cli.END_S)
    if end == "revoke":
        assert revoking.result(PATIENCE_S)


def test_waiting_run_says_who_holds_the_lock_and_when_that_changes(hosts, make_coordinator, zk, path):
    first, second = (
        ZkLock(path, client=make_coordinator(), label=label, reentrant=False) for label in ("one", "two")
    )
    grant = first.acquire()
    waiter = in_thread(second.acquire)
    wait_for_members(zk, path, 2)
    program = cli.patched(common__waiting__REPORT_S=0.1)
    loud, quiet = (
        cli.start(hosts, "run", *more, path, "--", "true", program=program) for more in ([], ["--quiet"])
    )
    assert any(f"waiting for {path}: held by one on " in line for line in loud.stderr)
    grant.release()
    assert any("held by two on " in line for line in loud.stderr)
    waiter.result(PATIENCE_S).release()

    assert (0, "") == cli.finish(loud)[:2]
    assert (0, "", "") == cli.finish(quiet)


def test_shortest_time_is_kept_although_the_command_ended(zkcoord, path):
    began = time.monotonic()

    assert 0 == zkcoord("run", "--min-hold", "1", path, "true")[0]

    assert time.monotonic() - began >= 1.0


def test_request_to_give_the_lock_back_ends_the_shortest_time(start, coordinator, path, tmp_path):
    ready = tmp_path / "ready"
    process = start("run", "--min-hold", "300", path, "touch", str(ready))
    wait_until(ready.exists)

    assert ZkLock(path, client=coordinator).revoke(wait=30)

    assert 0 == cli.finish(process)[0]


def test_signal_to_the_command_ends_the_shortest_time_too(start, path, tmp_path):
    ready = tmp_path / "ready"
    process = start("run", "--min-hold", "300", path, "--", "sh", "-c", trap(ready, "TERM", "exit 5"))
    wait_until(ready.exists)

    process.terminate()

    assert 5 == cli.finish(process)[0]


@pytest.mark.timing
def test_longest_time_ends_the_command_and_the_hold(zkcoord, zk, path):
    began = time.monotonic()

    code, _out, err = zkcoord("run", "--max-hold", "1", path, "sleep", "100")

    assert exit_codes.LOST == code
    assert f"--max-hold allows 1 s under {path}, of which the last 0.333 s are its time to end" in err
    assert time.monotonic() - began < 20
    assert [] == members(zk, path)


def test_nested_run_of_the_same_lock_is_refused(zkcoord, path):
    inner = [*cli.PROGRAM, "run", path, "--", "echo", "inner"]

    code, out, err = zkcoord("run", path, "--", *inner)
    assert (exit_codes.USAGE, "") == (code, out)
    assert NAMES_VARIABLE in err
    assert (0, "inner\n", "") == zkcoord("run", f"{path}-outer", "--", *inner)


def test_daemon_that_outlives_its_run_can_take_the_lock(zkcoord, path):
    names = NAMES_VARIABLE, RUN_PIDS_VARIABLE
    code, out, _err = zkcoord("run", path, "printenv", *names)
    assert 0 == code

    assert 0 == zkcoord("run", path, "true", **dict(zip(names, out.splitlines(), strict=True)))[0]


def test_nested_run_may_share_the_lock_if_its_wait_is_limited(zkcoord, path):
    shared = ["run", "--shared", path, "--"]

    code, _out, err = zkcoord(*shared, *cli.PROGRAM, *shared, "true")
    assert exit_codes.USAGE == code
    assert "limit the time with --wait" in err
    assert (0, "in\n", "") == zkcoord(*shared, *cli.PROGRAM, "run", "--wait", "30", *shared[1:], "echo", "in")


@pytest.mark.smoke
def test_what_is_left_of_the_group_is_ended_before_the_release(zkcoord, path, tmp_path):
    script = "(trap '' TERM; echo $$ > /dev/null; while :; do sleep 0.05; done) & echo $!"

    code, out, err = zkcoord("run", "--grace", "0.2", path, "--", "sh", "-c", f"{script}; exit 3")

    assert 3 == code
    assert not is_alive(int(out))
    assert "but left sh" in err
    assert "setsid" in err


@pytest.mark.system
def test_errors_of_the_command_name_the_password_that_run_withholds(zkcoord, zk, path):
    zk.ensure_path(path)
    zk.create(f"{path}/inner", acl=[make_digest_acl("app", "s3cret", all=True)])
    inner = f'test -z "$ZKCOORD_AUTH" && exec "$@" run {path}/inner -- true'
    words = "run", f"{path}-outer", "--", "sh", "-c", inner, "sh", *cli.PROGRAM

    code, _, err = zkcoord(*words, ZKCOORD_AUTH="digest:app:s3cret", ZKCOORD_ACL="world:anyone:cdrwa")
    zk.add_auth("digest", "app:s3cret")

    assert exit_codes.USAGE == code
    assert "warning: `run` withholds ZKCOORD_AUTH" in err
    assert "around this process withholds ZKCOORD_AUTH" in err
    assert "s3cret" not in err


@pytest.mark.parametrize("scheme", ["redis", "postgresql", "new-store"])
def test_the_password_in_any_url_is_withheld(monkeypatch, scheme):
    monkeypatch.setenv("ZKCOORD_HOSTS", f"{scheme}://app:s3cret@db/0")

    assert f"{scheme}://app@db/0" == inherited_environment()["ZKCOORD_HOSTS"]


@pytest.mark.smoke
def test_shells_never_overlap(start, path, tmp_path):
    place, log = tmp_path / "place", tmp_path / "log"
    script = (
        f"mkdir {place} || echo overlap >> {log}; echo $ZKCOORD_LOCK_TOKEN >> {log}; sleep 0.1; rmdir {place}"
    )
    started = [start("run", "--quiet", path, "--", "sh", "-c", script) for _ in range(8)]

    results = {cli.finish(process) for process in started}
    assert "overlap" not in log.read_text()
    assert {(0, "", "")} == results
    tokens = [int(line) for line in log.read_text().splitlines()]
    assert 8 == len(tokens)
    assert sorted(set(tokens)) == tokens


# --- signals


def trap(path: Path, number: str, then: str) -> str:
    return f"trap '{then}' {number}; echo ready > {path}; while :; do sleep 0.05; done"


@pytest.mark.parametrize("name", ["INT", "TERM", "HUP", "QUIT", "USR1", "USR2"])
@pytest.mark.smoke
def test_signals_are_passed_on_to_the_command(start, path, tmp_path, name):
    ready = tmp_path / "ready"
    process = start("run", path, "--", "sh", "-c", trap(ready, name, "exit 42"))
    wait_until(ready.exists)

    process.send_signal(getattr(signal, f"SIG{name}"))

    assert 42 == cli.finish(process)[0]


def test_second_term_kills(start, path, tmp_path):
    ready, seen = tmp_path / "ready", tmp_path / "seen"
    process = start("run", path, "--", "sh", "-c", trap(ready, "TERM", f"echo x >> {seen}"))
    wait_until(ready.exists)

    process.terminate()
    wait_until(seen.exists)
    time.sleep(0.3)  # at once, it would be the same signal
    process.terminate()

    assert 128 + 9 == cli.finish(process)[0]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signal_ends_the_wait_and_leaves_nothing(start, coordinator, zk, path, number):
    with ZkLock(path, client=coordinator).acquire():
        process = start("run", path, "echo", "ran")
        wait_for_members(zk, path, 2)

        process.send_signal(number)

        assert (128 + number, "") == cli.finish(process)[:2]
        wait_for_members(zk, path, 1)


@pytest.mark.smoke
def test_kill_of_run_takes_the_command_and_its_children_along(start, path, tmp_path):
    pids = tmp_path / "pids"
    child = f"trap '' TERM; echo $$ >> {pids}; while :; do sleep 0.05; done"
    script = f"trap '' TERM; sh -c \"{child.replace('$', chr(92) + '$')}\" & echo $$ >> {pids}; wait"
    process = start("run", path, "--", "sh", "-c", script)
    wait_until(lambda: pids.exists() and 2 == len(pids.read_text().splitlines()))

    process.kill()

    wait_until(lambda: not any(is_alive(int(pid)) for pid in pids.read_text().splitlines()))


@pytest.mark.skipif(not os.path.exists("/proc/self/comm"), reason="needs Linux")
def test_process_that_ends_the_command_has_another_name_for_killall(zkcoord, path):
    assert (0, "lock-keeper\n", "") == zkcoord("run", path, "--", "sh", "-c", "cat /proc/$PPID/comm")


@pytest.mark.parametrize("command", ["run", "elect"])
def test_request_to_give_the_lock_back_is_term_to_the_command(
    start, coordinator, zk, path, tmp_path, command
):
    ready = tmp_path / "ready"
    process = start(command, path, "--", "sh", "-c", trap(ready, "TERM", "exit 5"))
    wait_until(ready.exists)

    assert ZkLock(path, client=coordinator).revoke(wait=30)

    code, _out, err = cli.finish(process)
    assert 5 == code
    assert f"another client asked for {path}" in err


@pytest.mark.smoke
def test_broken_lock_kills_the_command(start, coordinator, path, tmp_path):
    ready = tmp_path / "ready"
    process = start("run", path, "--", "sh", "-c", trap(ready, "TERM", "true"))
    wait_until(ready.exists)
    lock = ZkLock(path, client=coordinator)

    assert lock.break_holder(lock.queue()[0].token)

    code, _out, err = cli.finish(process)
    assert exit_codes.LOST == code
    assert "lost" in err


# --- elect and lock-hold


@pytest.mark.parametrize("command", [["lock-hold"], ["elect"]])
def test_person_at_a_busy_lock_is_told_who_has_it(hosts, coordinator, path, command):
    program = cli.patched(common__waiting__REPORT_S=0.1)
    with ZkLock(path, client=coordinator, label="one"):
        process = cli.start(hosts, *command, path, *["true"] * (command == ["elect"]), program=program)
        assert any(f"waiting for {path}: held by one on " in line for line in process.stderr)
        process.terminate()
        assert 143 == cli.finish(process)[0]


def test_candidate_stands_again_after_a_loss_however_long_the_servers_are_away(
    hosts, coordinator, path, tmp_path
):
    terms, reloaded = tmp_path / "terms", tmp_path / "reloaded"
    # The first term lasts until it is ended; the second one ends by itself.
    script = f"echo $ZKCOORD_LOCK_TOKEN >> {terms}; [ $(wc -l < {terms}) -gt 1 ] && exit 6"
    script = f"trap 'echo x > {reloaded}' HUP; {script}; while :; do sleep 0.05; done"
    patch = "import sys, zkcoord.cli, zkcoord.cli.common.connect as it; connect = it.connect\n"
    patch += "it.connect = lambda who, timeout: (print(timeout, flush=True), connect(who, timeout))\n"
    program = [*cli.PROGRAM[:1], "-c", f"{patch}sys.exit(zkcoord.cli.main())"]
    process = cli.start(hosts, "elect", path, "--", "sh", "-c", script, program=program)
    wait_until(terms.exists)
    lock = ZkLock(path, client=coordinator)
    wait_until(terms.read_text)
    process.send_signal(signal.SIGHUP)  # for many services, "read your settings again"
    wait_until(reloaded.exists)

    assert lock.break_holder(lock.queue()[0].token)

    assert (6, f"10.0\n{threading.TIMEOUT_MAX}\n") == cli.finish(process)[:2]
    first, second = map(int, terms.read_text().splitlines())
    assert first < second


def test_candidate_whose_command_ends_with_the_code_of_a_loss_ends_too(zkcoord, path):
    assert (exit_codes.LOST, "led\n", "") == zkcoord("elect", path, "--", "sh", "-c", "echo led; exit 75")


def test_candidate_that_was_told_to_end_does_not_stand_again_after_a_loss(start, coordinator, path, tmp_path):
    ready, seen = tmp_path / "ready", tmp_path / "seen"
    process = start("elect", path, "--", "sh", "-c", trap(ready, "TERM", f"echo x > {seen}"))
    wait_until(ready.exists)
    process.terminate()
    wait_until(seen.exists)
    lock = ZkLock(path, client=coordinator)

    assert lock.break_holder(lock.queue()[0].token)

    assert exit_codes.LOST == cli.finish(process)[0]


def test_lock_is_held_by_hand_until_a_signal(start, zk, path):
    process = start("lock-hold", "--json", "--label", "by hand", path)
    told = json.loads(process.stdout.readline())

    assert [told["name"]] == members(zk, path)
    assert zk.exists(f"{path}/{told['name']}").czxid == told["token"]
    process.terminate()
    assert (0, "", "") == cli.finish(process)
    assert [] == members(zk, path)


def test_lock_held_by_hand_ends_with_75_when_it_is_broken(start, coordinator, path):
    process = start("lock-hold", path)
    token = int(process.stdout.readline().split()[-1])

    assert ZkLock(path, client=coordinator).break_holder(token)

    assert exit_codes.LOST == cli.finish(process)[0]


def test_options_from_variables_are_not_those_of_a_run_inside(zkcoord, path):
    inner = f"{' '.join(cli.PROGRAM)} run {path}-inner -- sh -c 'echo $ZKCOORD_LOCK_MODE'"

    assert (0, "lock\n", "") == zkcoord("run", path, "--", "sh", "-c", inner, ZKCOORD_RUN_PERMITS="1/4")


# --- on a terminal


def test_terminal_is_the_commands_and_ctrl_c_ends_it(hosts, path):
    # dash itself can miss a ^C while it forks, hence the exec.
    script = "read line; echo got $line; stty size > /dev/null && echo tty; echo wait; exec sleep 100"
    terminal = cli.on_terminal(hosts, "run", path, "--", "sh", "-c", script)

    terminal.type(b"hello\n")
    terminal.wait_for(b"got hello")
    terminal.wait_for(b"wait\r\n")
    terminal.type(b"\x03")

    code, shown = terminal.finish()
    assert 130 == code
    assert b"tty" in shown
    assert b"Traceback" not in shown


@pytest.mark.parametrize(
    ("program", "goes_on"),
    [("echo begun; exec sleep 100", False), ("trap 'exit 130' INT; echo begun; read a", True)],
)
def test_ctrl_c_ends_the_script_around_a_command_that_dies_of_it(hosts, path, program, goes_on):
    command = f'{" ".join(cli.PROGRAM)} run {path} -- sh -c "{program}"; echo went on; exit 130'
    terminal = cli.on_terminal(hosts, command=["/bin/bash", "-c", command])
    terminal.wait_for(b"begun")
    terminal.type(b"\x03")

    code, shown = terminal.finish()
    assert (130, goes_on) == (code, b"went on" in shown)


def test_script_around_it_goes_on_if_only_the_command_was_to_end(hosts, path):
    """As in a script with ``timeout --foreground -s INT``."""
    kill = f"kill -INT ${{{RUN_PIDS_VARIABLE}##* }}; exec sleep 100"
    command = f"{' '.join(cli.PROGRAM)} run {path} -- sh -c '{kill}'; echo went on $?"

    code, shown = cli.on_terminal(hosts, command=["/bin/sh", "-c", command]).finish()
    assert (0, True) == (code, b"went on 130" in shown)


@pytest.mark.parametrize("line", ["{}", "({}; exit $?)"], ids=["alone", "in a script"])
def test_job_control_in_a_shell(hosts, path, line):
    terminal = cli.on_terminal(hosts, command=["/bin/bash", "--norc", "-i"], PS1="$ ")
    command = f"{' '.join(cli.PROGRAM)} run {path} -- sh -c 'echo be''gun; read a; echo got $a'"

    terminal.type(line.format(command).encode() + b"\n")
    terminal.wait_for(b"begun")
    terminal.type(b"\x1a")
    terminal.wait_for(b"Stopped")
    terminal.type(b"fg\n")
    terminal.type(b"word\n")
    terminal.wait_for(b"got word")
    terminal.type(b"echo code $?\n")
    terminal.wait_for(b"code 0")
    terminal.type(b"exit\n")
    assert 0 == terminal.finish()[0]


def test_signal_of_ctrl_z_stops_only_its_receiver(hosts, path):
    """Ctrl-Z itself reaches all, and if one stops the others once more, `fg` has to be typed twice."""
    stop = f"kill -TSTP ${{{RUN_PIDS_VARIABLE}##* }}; exec sleep 0.1"
    command = f"{' '.join(cli.PROGRAM)} run {path} -- sh -c '{stop}' &"
    script = f"{command} until grep -q State:.T /proc/$!/status; do sleep 0.05; done; kill -CONT $!; wait $!"
    terminal = cli.on_terminal(hosts, command=["/bin/bash", "--norc", "-i"], PS1="$ ")

    terminal.type(f"({script}; echo co''de $?)\n".encode())
    terminal.wait_for(b"code 0")
    terminal.type(b"exit\n")
    assert b"Stopped" not in terminal.finish()[1]


def test_ctrl_z_where_no_shell_could_go_on_with_it_stops_nothing(hosts, path):
    """As in ``ssh -t HOST zkcoord run …``."""
    terminal = cli.on_terminal(hosts, "run", path, "--", "sh", "-c", "echo begun; read a; echo got $a")
    terminal.wait_for(b"begun")

    terminal.type(b"\x1a")
    terminal.type(b"word\n")

    terminal.wait_for(b"got word")
    assert 0 == terminal.finish()[0]


def test_command_that_can_never_get_the_terminal_does_not_keep_the_lock(hosts, path):
    """As ssh in the background that asks for a password. No shell knows of it here."""
    terminal = cli.on_terminal(hosts, command=["/bin/bash", "--norc", "-i"], PS1="$ ")
    command = f"{' '.join(cli.PROGRAM)} run {path} -- sh -c 'read a < /dev/tty'; echo co''de $?"

    terminal.type(f"(({command}) &)\n".encode())
    terminal.wait_for(b"code 143")
    assert b"needs the terminal" in terminal.seen
    terminal.type(b"exit\n")
    terminal.finish()


def test_output_into_a_pipe_leaves_the_terminal_to_the_reader(hosts, path):
    command = (
        f"{' '.join(cli.PROGRAM)} run {path} -- sh -c 'echo one; read a; echo $a' | sed s/^/=/; echo done"
    )
    terminal = cli.on_terminal(hosts, command=["/bin/bash", "--norc", "-i"], PS1="$ ")

    terminal.type(command.encode() + b"\n")
    terminal.wait_for(b"=one")
    terminal.type(b"two\n")
    terminal.wait_for(b"=two")
    terminal.type(b"exit\n")
    terminal.finish()


def test_command_without_stdin_can_ask_on_the_terminal_and_be_suspended(hosts, path):
    """As ssh, gpg and sudo ask for a password."""
    ask = "read a < /dev/tty; echo got $a"
    command = f"{' '.join(cli.PROGRAM)} run {path} -- sh -c '{ask}; {ask}; exec sleep 100'"
    terminal = cli.on_terminal(hosts, command=["/bin/bash", "--norc", "-i"], PS1="$ ")

    terminal.type(command.encode() + b" < /dev/null\n")
    terminal.type(b"one\n")
    terminal.wait_for(b"got one")
    terminal.type(b"\x1a")
    terminal.wait_for(b"Stopped")
    terminal.type(b"fg\n")
    terminal.wait_for(b"$ fg\r\n")
    terminal.type(b"two\n")
    terminal.wait_for(b"got two")
    terminal.type(b"\x03")
    terminal.type(b"echo code $?\n")
    terminal.wait_for(b"code 130")
    terminal.type(b"exit\n")
    terminal.finish()

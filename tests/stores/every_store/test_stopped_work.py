"""Work that was asked to end, and then ends normally, may have finished or not. It is neither done nor retried."""

import asyncio
import json
import os
import signal

import pytest

from tests.support.subprocesses import cli
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord.cli.run.processes import descendants, send_signal
from zkcoord.recipes import AsyncRunOnce, RunOnce, SlotFailedError
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.znodes import Deadline

on_zookeeper = pytest.mark.parametrize("anywhere", ["zookeeper"], indirect=True)


def with_processes(test):
    return pytest.mark.system(pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="needs /proc")(test))


def attempts_of(path):
    return [(run.number, run.state) for run in Job(path).read_history(Deadline(PATIENCE_S)).runs]


def check_is_final(path, why):
    assert [(1, "failed")] == attempts_of(path)
    with pytest.raises(SlotFailedError, match=f"last of 1 attempts .*{why}"):
        RunOnce(path).run(id, slot="a")
    assert RunOnce(path).run(id, slot="a", again=True).ran
    assert [(1, "failed"), (2, "done")] == attempts_of(path)


@pytest.fixture
def start(anywhere, spawn, path, tmp_path):
    """Starts a command around the script `work`, which waits until `go` exists."""

    def begin(trap, *command):
        wait = f"touch {tmp_path}/began; until [ -e {tmp_path}/go ]; do sleep 0.02; done"
        (tmp_path / "work").write_text(f"cd {tmp_path}; {trap}; {wait}")
        words = [word.replace("WORK", f"{tmp_path}/work") for word in command]
        hook = "echo $ZKCOORD_OUTCOME $ZKCOORD_ATTEMPT $ZKCOORD_EXIT_CODE"
        process = spawn(anywhere, "run", "--slot-name=a", "--retry-delay=0", "--on-end", hook, path, *words)
        wait_until((tmp_path / "began").exists)
        return process

    return begin


@with_processes
@pytest.mark.parametrize(
    ("name", "command"), [("TERM", ["--", "sh", "WORK"]), ("HUP", ["--shell", "--", "sh WORK | cat"])]
)
def test_command_that_exits_with_0_after_a_signal(start, path, name, command):
    process, number = start(f"trap 'exit 0' {name}", *command), signal.Signals[f"SIG{name}"]
    process.send_signal(number)

    code, out, err = cli.finish(process)
    assert (128 + number, f"failed 1 {128 + number}\n", True) == (code, out, "--let-finish" in err)
    assert (name == "HUP") == ("nohup" in err)
    (record,) = Job(path).store.read([f"{path}/slot-a"], Deadline(PATIENCE_S))
    assert {"outcome": "failed", "attempt": 1, "final": 1}.items() <= json.loads(record.data).items()
    check_is_final(path, f"exited with 0 after {name}")


@with_processes
@on_zookeeper
@pytest.mark.parametrize("options", [[], ["--let-finish"]])
def test_command_that_exits_with_0_after_a_revoke(start, path, zkcoord, options):
    process = start("trap 'exit 0' TERM", *options, "--", "sh", "WORK")
    assert 0 == zkcoord("revoke", path)[0]

    code, out, err = cli.finish(process)
    assert (143, "failed 1 143\n", False) == (code, out, "--let-finish" in err)
    check_is_final(path, "exited with 0 after TERM")


@with_processes
@on_zookeeper
@pytest.mark.parametrize(
    "command",
    [["--", "sh", "WORK"], ["--shell", "--", "sh WORK && true"], ["--shell", "--", "sh WORK | cat"]],
)
def test_signal_that_the_command_ignores_does_not_count(start, path, zkcoord, command):
    process = start("trap '' TERM; trap 'touch go' WINCH", "--attempts=1", *command)
    assert 0 == zkcoord("revoke", path)[0]
    assert any("sending TERM" in line for line in process.stderr)
    process.send_signal(signal.SIGWINCH)  # it is passed on behind the TERM

    assert (0, "done 1 0\n") == cli.finish(process)[:2]


@with_processes
@on_zookeeper
def test_signal_of_a_service_manager_passes_let_finish(start):
    process = start("trap 'exit 0' TERM", "--let-finish", "--", "sh", "WORK")
    for pid in [process.pid, *(one.pid for one in descendants(process.pid))]:
        send_signal(pid, signal.SIGTERM)

    code, out, err = cli.finish(process)
    assert (143, "failed 1 143\n", True) == (code, out, "KillMode=mixed" in err)


@with_processes
@on_zookeeper
@pytest.mark.parametrize("shell", [["--", "sh", "-c"], ["--shell", "--"]], ids=["plain", "shell"])
def test_ctrl_c_on_a_terminal(anywhere, path, shell):
    def has_witness():
        everyone = descendants(terminal.pid)
        groups = {one.group for one in everyone if one.name == "sh"}
        return any(one.group in groups and one.name != "sh" for one in everyone)

    work = "trap 'exit 0' INT; echo ready; read answer"
    terminal = cli.on_terminal(anywhere, "run", "--slot-name=a", path, *shell, work)
    terminal.wait_for(b"ready")
    wait_until(has_witness)
    terminal.type(b"\x03")

    code, shown = terminal.finish()
    assert (130, [(1, "failed")]) == (code, attempts_of(path))
    assert (False, False) == (b"running" in shown, b"--let-finish" in shown)


def run_revoked(path, zkcoord, is_async, *, listens=True, error=None, **options):
    asked = []

    def is_asked(grant):
        return asked if listens else grant._hold.is_revoke_requested

    def begin(grant):
        if listens:
            grant.on_revoke(asked.append)
        assert 0 == zkcoord("revoke", path)[0]

    def plain(grant):
        begin(grant)
        wait_until(lambda: is_asked(grant))
        if error:
            raise error

    async def task(grant):
        await asyncio.to_thread(begin, grant)
        await asyncio.to_thread(wait_until, lambda: is_asked(grant))
        if error:
            raise error

    if is_async:
        return asyncio.run(AsyncRunOnce(path, **options).run(task, slot="a"))
    return RunOnce(path, **options).run(plain, slot="a")


@on_zookeeper
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("error", [None, SystemExit(0)])
@pytest.mark.parametrize("attempts", [None, 3])
def test_function_that_returns_after_a_revoke(anywhere, path, zkcoord, is_async, error, attempts):
    ends = []
    with pytest.raises(SlotFailedError, match="returned after a revoke"):
        run_revoked(path, zkcoord, is_async, error=error, attempts=attempts, on_end=ends.append)

    assert [("failed", 1)] == [(end.outcome, end.attempt) for end in ends]
    check_is_final(path, "returned after a revoke")


@on_zookeeper
@pytest.mark.parametrize("is_async", [False, True])
def test_function_that_raises_after_a_revoke_is_retried(anywhere, path, zkcoord, is_async):
    with pytest.raises(InterruptedError):
        run_revoked(path, zkcoord, is_async, error=InterruptedError())

    assert RunOnce(path).run(id, slot="a").ran


@on_zookeeper
@pytest.mark.parametrize("is_async", [False, True])
def test_function_that_does_not_listen_is_done(anywhere, path, zkcoord, is_async):
    assert run_revoked(path, zkcoord, is_async, listens=False).ran
    assert [(1, "done")] == attempts_of(path)

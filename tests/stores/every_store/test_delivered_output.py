"""No reader of a job's stdout gets two attempts as one success. A log keeps its retries."""

import signal
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.subprocesses import cli, programs
from tests.support.waiting import wait_until
from zkcoord.cli.run.output import MAX_BYTES_IN_MEMORY
from zkcoord.recipes._jobs.jobs import Job

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

on_sqlite = pytest.mark.parametrize("anywhere", ["sqlite"], indirect=True)

SMALL_SPOOL = cli.patched(run__output__MAX_HELD_BYTES=100)

#: As in a pod with a read-only root file system.
READ_ONLY = [
    *cli.PROGRAM[:1],
    "-c",
    f"import os, tempfile; tempfile.tempdir = os.devnull\n{cli.patched()[-1]}",
]

FAILS_ONCE = "if [ $ZKCOORD_ATTEMPT = 1 ]; then {}; exit 3; fi; echo whole"
WAITS = "echo part; touch begun; until [ -e go ]; do sleep 0.02; done; exit 3"


@pytest.fixture
def start(anywhere, path, tmp_path):
    def begin(script, stdout, stderr=subprocess.PIPE, slot="a", program=cli.PROGRAM):
        hook = f"echo $ZKCOORD_OUTCOME $ZKCOORD_ATTEMPT >> ended-{slot}"
        words = (
            "run",
            "--slot-name",
            slot,
            "--retry-delay=0",
            "--on-end",
            hook,
            path,
            "--",
            "sh",
            "-c",
            script,
        )
        options = {"stdout": stdout, "stderr": stderr, "env": cli.environment(anywhere), "cwd": tmp_path}
        process = stack.enter_context(programs.start([*program, *words], text=True, **options))
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield begin


@pytest.mark.parametrize(
    ("other_slot", "parts", "ended"),
    [(None, [1], "failed 1"), ("a", [1, 1], "failed 2"), ("b", [1, 0], "failed 1")],
    ids=["alone", "same slot", "other slot"],
)
def test_slot_fails_unless_another_host_waits_for_it(start, path, tmp_path, other_slot, parts, ended):
    with open(tmp_path / "0", "w") as out:
        hosts = [start(WAITS, out)]
    wait_until((tmp_path / "begun").exists)
    if other_slot:
        with open(tmp_path / "1", "w") as out:
            hosts.append(start(WAITS if other_slot == "a" else "true", out, slot=other_slot))
        wait_until(lambda: 2 == len(Job(path).lock().queue()))
    (tmp_path / "go").touch()

    (code, _, err), *others = map(cli.finish, hosts)

    assert [3 * part for part in parts] == [code, *(other[0] for other in others)]
    assert parts == [(tmp_path / str(at)).read_text().count("part") for at in range(len(hosts))]
    assert f"{ended}\n" == (tmp_path / "ended-a").read_text()
    assert f"{'only another' if other_slot == 'a' else 'no'} host retries it: stdout already has" in err


@pytest.mark.parametrize("anywhere", ["zookeeper"], indirect=True)
def test_host_that_has_lost_the_slot_does_not_call_it_failed(start, path, tmp_path, zkcoord):
    with open(tmp_path / "out", "w") as out:
        first = start(WAITS, out)
    wait_until((tmp_path / "begun").exists)
    first.send_signal(signal.SIGSTOP)
    (holder,) = Job(path).lock().queue()
    assert 0 == zkcoord("break", f"{path}/lock", "--token", str(holder.token), "--yes")[0]
    assert 0 == cli.finish(start("true", subprocess.PIPE))[0]
    first.send_signal(signal.SIGCONT)

    code, _, err = cli.finish(first)
    assert (75, "done 2\n") == (code, (tmp_path / "ended-a").read_text())
    assert "only another host retries it" in err


@on_sqlite
@pytest.mark.parametrize(
    ("program", "first", "code", "size"),
    [
        (SMALL_SPOOL, "head -c 100 /dev/zero", 0, len("whole\n")),
        (SMALL_SPOOL, "head -c 101 /dev/zero", 3, 101),
        (SMALL_SPOOL, "echo part; head -c 101 /dev/zero >&2", 0, len("whole\n")),
        (READ_ONLY, f"head -c {MAX_BYTES_IN_MEMORY} /dev/zero", 0, len("whole\n")),
        (READ_ONLY, f"head -c {MAX_BYTES_IN_MEMORY + 1} /dev/zero", 3, MAX_BYTES_IN_MEMORY + 1),
    ],
    ids=["held", "too much", "too much on stderr", "held in memory", "too much for memory"],
)
def test_pipe_gets_one_attempt(start, program, first, code, size):
    found, out, _ = cli.finish(start(FAILS_ONCE.format(first), subprocess.PIPE, program=program))
    assert (code, size) == (found, len(out))


@on_sqlite
@pytest.mark.parametrize(
    ("mode", "is_stderr", "first", "code", "written"),
    [
        ("w", False, "echo part", 3, "part\n"),
        ("w", False, "echo part > /dev/stdout", 3, "part\n"),
        ("r+", False, "echo part", 3, "part\nrun\n"),
        ("w", False, "echo trouble >&2", 0, "whole\n"),
        ("a", False, "echo part", 0, "last run\npart\nwhole\n"),
        ("w", True, "echo part", 0, "part\nwhole\n"),
    ],
    ids=["data", "by name", "in place", "untouched", "appended", "with stderr"],
)
def test_file_gets_two_attempts_only_as_a_log(start, tmp_path, mode, is_stderr, first, code, written):
    (tmp_path / "out").write_text("last run\n")
    with open(tmp_path / "out", mode) as out:
        process = start(FAILS_ONCE.format(first), out, out if is_stderr else subprocess.PIPE)
    assert (code, written) == (cli.finish(process)[0], (tmp_path / "out").read_text())


@on_sqlite
def test_device_keeps_its_retries(start):
    assert 0 == cli.finish(start(FAILS_ONCE.format("echo part"), subprocess.DEVNULL))[0]


@on_sqlite
@pytest.mark.parametrize(("is_named", "code", "sent"), [(False, 3, "part\n"), (True, 0, "part\nwhole\n")])
def test_socket_is_a_log_only_if_it_has_a_name(start, is_named, code, sent):
    if is_named:
        with socket.socket(socket.AF_UNIX) as journal:
            journal.bind("")  # the kernel chooses a name
            journal.listen()
            out = socket.socket(socket.AF_UNIX)
            out.connect(journal.getsockname())
            reader = journal.accept()[0]
    else:
        out, reader = socket.socketpair()
    with reader, reader.makefile() as received:
        with out:
            process = start(FAILS_ONCE.format("echo part"), out)
        assert (code, sent) == (cli.finish(process)[0], received.read())


@on_sqlite
def test_attempt_that_a_deployment_stops_leaves_the_slot_open(start, tmp_path):
    with open(tmp_path / "out", "w") as out:
        process = start(WAITS, out)
    wait_until((tmp_path / "begun").exists)
    process.terminate()

    assert 143 == cli.finish(process)[0]
    assert (0, "2\n") == cli.finish(start("echo $ZKCOORD_ATTEMPT", subprocess.PIPE))[:2]

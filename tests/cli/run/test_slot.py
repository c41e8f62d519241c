"""``zkcoord run --slot``: once for all hosts, however they fail, and a word only where a person is needed."""

import json
import os
import re
import signal
import subprocess
import tempfile
import time
from datetime import datetime

import pytest

from tests.support.faults.sessions import members
from tests.support.subprocesses import cli
from tests.support.waiting import wait_until
from zkcoord import Coordinator, ZkLock
from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes
from zkcoord.cli.run.output import BufferedOutput
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.recipes._jobs.slots import slot_at

pytestmark = [
    pytest.mark.system,
    pytest.mark.servers("embedded"),
    pytest.mark.skipif(os.name != "posix", reason="the command needs POSIX"),
]


class Hosts:
    """Starts the same command as cron does on several hosts."""

    def __init__(self, server, path, log):
        self.log = log
        self._server = server
        self._path = path
        self._started = []

    def start(self, script, *options, slot="batch-1", program=cli.PROGRAM, **env):
        """One host; the script finds the name of a log as $LOG, and its first line says which run it is."""
        line = f'echo "$ZKCOORD_SLOT $ZKCOORD_ATTEMPT" >> $LOG; {script}'
        arguments = (
            "run",
            "--slot",
            slot,
            "--retry-delay",
            "0",
            *options,
            self._path,
            "--",
            "sh",
            "-c",
            line,
        )
        process = cli.start(
            self._server.hosts, *arguments, env={"LOG": str(self.log), **env}, program=program
        )
        self._started.append(process)
        return process

    def kill(self, holder):
        """Kill the host that runs the job, and expire its session without waiting for the timeout."""
        with Coordinator(self._server.hosts) as client:
            session = ZkLock(f"{self._path}/lock", client=client).queue()[0].session
        holder.kill()
        holder.wait()
        self._server.expire(session)

    def runs(self):
        return self.log.read_text().splitlines() if self.log.exists() else []

    def stop(self):
        for process in self._started:
            process.kill()
            process.communicate()


@pytest.fixture
def cron(embedded_server, path, tmp_path):
    started = Hosts(embedded_server, path, tmp_path / "log")
    yield started
    started.stop()


def wait_for_waiters(zk, path, count):
    wait_until(lambda: zk.exists(f"{path}/lock") and count == len(members(zk, f"{path}/lock")))


@pytest.mark.smoke
def test_one_host_does_it_and_late_hosts_say_nothing(cron, zk, path, tmp_path):
    script = f"until [ -e {tmp_path}/go ]; do sleep 0.02; done; sleep 0.1; echo out; echo err >&2"
    together = [cron.start(script) for _ in range(2)]
    wait_for_waiters(zk, path, 2)
    (tmp_path / "go").touch()
    found = sorted(cli.finish(process) for process in together)
    late = cli.finish(cron.start("echo out"))

    assert [(0, "", ""), (0, "out\n", "err\n")] == found
    assert (0, "", "") == late
    assert ["batch-1 1"] == cron.runs()


@pytest.mark.smoke
def test_next_host_takes_over_from_one_that_fails_or_dies_and_nobody_is_mailed(cron, zk, path, hosts, capsys):
    script = 'echo "try $ZKCOORD_ATTEMPT"; case $ZKCOORD_ATTEMPT in 1) sleep 99;; 2) exit 5;; esac'
    first = cron.start(script)
    wait_until(cron.runs)
    others = [cron.start(script) for _ in range(2)]
    wait_for_waiters(zk, path, 3)

    cron.kill(first)

    assert [(0, "", ""), (0, "try 3\n", "")] == sorted(cli.finish(process) for process in others)
    assert ["batch-1 1", "batch-1 2", "batch-1 3"] == cron.runs()
    run(["--hosts", hosts, "history", path, "--json"])
    (event,) = json.loads(capsys.readouterr().out)
    assert ("died", "attempt 1 for batch-1") == (event["what"], event["reason"])
    assert event["taken_over_by"].startswith("sh on ")


def test_host_that_retries_after_a_loss_is_not_its_own_successor(cron, zk, path, hosts, capsys):
    host = cron.start("[ $ZKCOORD_ATTEMPT = 2 ] || sleep 99")
    wait_until(cron.runs)

    zk.delete(f"{path}/lock/{members(zk, f'{path}/lock')[0]}")

    assert (0, ["batch-1 1", "batch-1 2"]) == (cli.finish(host)[0], cron.runs())
    run(["--hosts", hosts, "history", path, "--json"])
    assert {None} == {event["taken_over_by"] for event in json.loads(capsys.readouterr().out)}


@pytest.mark.parametrize("slot", ["batch-1", "0 0 1 1 *"])
@pytest.mark.parametrize(
    ("parent", "options", "code", "is_told"),
    [
        ("deploy", [], 7, True),
        ("cron", [], 7, False),
        ("crond", ["--fail-everywhere"], 7, True),
        ("deploy", ["--no-fail-everywhere"], 0, False),
    ],
)
def test_all_attempts_fail_and_cron_sends_one_mail(
    cron, tmp_path, executable_tmp, slot, parent, options, code, is_told
):
    """A shell under another name stands for the daemon, and a second one for the shell of its line."""
    if not os.path.exists("/proc/self/stat"):
        pytest.skip("needs /proc")
    (daemon := tmp_path / parent).symlink_to("/bin/sh")
    program = [word for shell in (str(daemon), "/bin/sh") for word in (shell, "-c", '"$@"; exit $?', "sh")]
    script, how = (
        'echo "trouble $ZKCOORD_ATTEMPT" >&2; exit 7',
        {"slot": slot, "program": [*program, *cli.PROGRAM]},
    )
    found = [
        cli.finish(one) for one in [cron.start(script, "--late=366d", *options, **how) for _ in range(3)]
    ]

    found.remove((7, "", "trouble 3\n"))
    for one in found:
        assert (code, "", is_told, is_told) == (*one[:2], bool(one[2]), one[2].endswith(": exit code 7\n"))
    assert ["1", "2", "3"] == [run.split()[1] for run in cron.runs()]


def test_host_of_the_last_attempt_has_died(cron, zk, path):
    script = "sleep 99"
    first = cron.start(script, "--attempts", "1")
    wait_until(cron.runs)
    others = [cron.start(script, "--attempts", "1") for _ in range(2)]
    wait_for_waiters(zk, path, 3)
    cron.kill(first)

    found = [cli.finish(process) for process in others]

    assert [(exit_codes.LOST, "")] * 2 == [one[:2] for one in found]
    assert 1 == sum("1 attempts died" in err for *_, err in found)
    assert ["batch-1 1"] == cron.runs()


def at_minute(minute, look_s=60):
    """Return the program with a local time in that minute."""
    *python, source = cli.patched(run__slots___QUEUE_POLL_S=look_s)
    moment = f"datetime.datetime(2027, 1, 8, 0, {minute}, tzinfo=datetime.UTC)"
    return [
        *python,
        f"import datetime, zkcoord._runtime.clock as clock; clock.local = lambda: {moment}\n{source}",
    ]


def test_of_slots_behind_a_long_run_only_the_newest_runs(cron, zk, path, tmp_path):
    go_on = tmp_path / "go on"
    first = cron.start(f"while [ ! -e '{go_on}' ]; do sleep 0.05; done", slot="minute", program=at_minute(1))
    wait_until(cron.runs)
    # The first that waits looks often, and leaves when it sees that a later one waits, too.
    early = cron.start("true", slot="minute", program=at_minute(2, look_s=0.1))
    wait_for_waiters(zk, path, 2)
    newest = cron.start("true", slot="minute", program=at_minute(3))
    assert (0, "", "") == cli.finish(early)
    go_on.touch()

    assert {(0, "", "")} == {cli.finish(process) for process in (first, newest)}
    assert ["2027-01-08T00:01Z 1", "2027-01-08T00:03Z 1"] == cron.runs()


def test_a_signal_ends_the_command_and_the_next_host_does_the_slot(cron):
    first = cron.start("trap 'exit 9' TERM; while :; do sleep 0.05; done")
    wait_until(cron.runs)
    first.send_signal(signal.SIGTERM)

    assert 9 == cli.finish(first)[0]
    assert (0, "", "") == cli.finish(cron.start("true"))
    assert ["batch-1 1", "batch-1 2"] == cron.runs()


def test_slot_of_the_clock_is_taken_when_the_command_starts(cron, coordinator, path):
    job = Job(path, coordinator)
    job.ensure_record()
    before = datetime.now().astimezone()
    with job.lock().acquire():
        process = cron.start("true", slot="minute")
        wait_until(lambda: 2 == len(job.lock().queue()))
        after = datetime.now().astimezone()

    assert 0 == cli.finish(process)[0]
    assert cron.runs()[0].split()[0] in {slot_at("minute", now).name for now in (before, after)}


def test_output_to_a_file_is_not_held_back(hosts, path, tmp_path):
    log = tmp_path / "log"
    with log.open("wb") as out:
        arguments = [
            "run",
            "--slot",
            "1",
            path,
            "--",
            "sh",
            "-c",
            f"echo begun; cat {log} | sed s/^/seen:/",
        ]
        process = subprocess.run(
            [*cli.PROGRAM, *arguments], stdout=out, stderr=out, env=cli.environment(hosts), check=False
        )
    assert (0, "begun\nseen:begun\n") == (process.returncode, log.read_text())


def test_script_that_opens_its_stderr_by_name_loses_no_line(cron):
    script = "echo one >&2; echo two > /dev/stderr; echo three >&2"
    assert (0, "", "one\ntwo\nthree\n") == cli.finish(cron.start(script))


def test_last_lines_of_an_error_are_kept_only_if_asked_for(cron, zk, path):
    cli.finish(cron.start("echo s3cret >&2; exit 3", "--attempts", "1", slot="1"))
    code, _, err = cli.finish(
        cron.start("echo fine >&2; exit 3", "--attempts", "1", "--keep-output", slot="2")
    )

    runs = json.loads(zk.get(path)[0])["runs"]
    assert (3, "fine\n") == (code, err)
    assert ["exit code 3", "exit code 3\nfine"] == [run["error"] for run in runs]


@pytest.mark.parametrize(
    "wrong",
    [
        ["--slot", ""],
        ["--slot", "0 24 * * *"],
        ["--slot", "1", "--slot-name", "1"],
        ["--again"],
        ["--slot", "1", "--shared"],
        ["--slot", "1", "--min-hold", "3"],
        ["--attempts", "2"],
        ["--retry-delay", "0"],
        ["--on-end", "true"],
        ["--fail-everywhere"],
        ["--slot", "1", "--on-end", " "],
        ["--slot", "1", "--on-end-timeout", "1"],
        ["--slot", "1", "--retry-delay", "-1"],
    ],
)
def test_wrong_use(hosts, path, wrong):
    assert exit_codes.USAGE == run(["--hosts", hosts, "run", *wrong, path, "--", "true"])


@pytest.mark.parametrize("command", [["run", "--wait", "0"], ["lock-hold"]])
def test_path_of_a_job_is_not_taken_for_its_lock(hosts, coordinator, path, command):
    Job(path, coordinator).ensure_record()

    code, out, err = cli.finish(cli.start(hosts, *command, path, *["true"][: command[0] == "run"]))

    assert (exit_codes.USAGE, "") == (code, out)
    assert f"whose lock is {path}/lock" in err


def test_wrong_grace_is_no_attempt(cron):
    assert exit_codes.USAGE == cli.finish(cron.start("true", "--grace", "60"))[0]
    assert (0, "", "") == cli.finish(cron.start("true"))
    assert ["batch-1 1"] == cron.runs()


def test_one_try_of_a_slot_that_another_host_is_at(cron, coordinator, path):
    Job(path, coordinator).ensure_record()
    with ZkLock(f"{path}/lock", client=coordinator):
        code, _, err = cli.finish(cron.start("true", "--wait", "0"))
    assert exit_codes.BUSY == code
    assert "is held" in err


def test_servers_that_come_back_late_are_waited_for_and_one_host_tells(proxy, path, tmp_path):
    proxy.black_hole()
    program, log = cli.patched(run__slots___LATE_S=0.1), tmp_path / "log"
    arguments = ("run", "--slot", "day", path, "--", "sh", "-c", f"echo x >> {log}")
    together = [cli.start(proxy.hosts, *arguments, program=program) for _ in range(2)]
    wait_until(lambda: proxy.accepted >= 2)
    time.sleep(0.15)
    proxy.restore()

    quiet, (code, out, err) = sorted(cli.finish(process) for process in together)

    assert ((0, "", ""), (0, "")) == (quiet, (code, out))
    assert re.fullmatch(rf"zkcoord: {path} starts late for .*: no ZooKeeper server answered for \d+ s\n", err)
    assert "x\n" == log.read_text()


def test_errors_of_all_attempts_are_in_a_log_file_also_when_they_are_kept(hosts, path, tmp_path):
    log = tmp_path / "log"
    arguments = (
        "run",
        "--slot",
        "1",
        "--keep-output",
        "--attempts=2",
        "--retry-delay=0",
        path,
        "--",
        "sh",
        "-c",
    )
    with log.open("ab") as out:
        subprocess.run(
            [*cli.PROGRAM, *arguments, "echo try $ZKCOORD_ATTEMPT >&2; exit 3"],
            stderr=out,
            env=cli.environment(hosts),
            check=False,
        )
    assert "try 1\ntry 2\n" == log.read_text()


def test_host_says_nothing_when_another_one_did_it_whatever_is_logged_until_the_end(cron):
    cli.finish(cron.start("true"))
    patch = "import logging, zkcoord as z; c = z.Coordinator.close\n"
    patch += (
        "z.Coordinator.close = lambda *a, **k: (logging.getLogger('zkcoord').warning('lost'), c(*a, **k))\n"
    )
    program = [*cli.PROGRAM[:1], "-c", f"{patch}import sys, zkcoord.cli; sys.exit(zkcoord.cli.main())"]

    assert (0, "", "") == cli.finish(cron.start("true", program=program))
    assert "lost" in cli.finish(cron.start("true", slot="batch-2", program=program))[2]


def test_no_place_for_temporary_files_is_no_reason_not_to_run(monkeypatch):
    def refuse(**_):
        raise FileNotFoundError

    monkeypatch.setattr(tempfile, "TemporaryFile", refuse)
    with BufferedOutput(is_held=True, is_kept=True) as output:
        assert output.last_lines() is None


#: Each temporary file has room for five bytes.
FULL_DISK = """
import io, os, sys, tempfile, zkcoord.cli
class Small(io.FileIO):
    def write(self, data):
        if self.tell() >= 5:
            raise OSError(28, "full")
        return super().write(data[: 5 - self.tell()])
make = tempfile.TemporaryFile
def make_small(**options):
    with make(**options) as file:
        return Small(os.dup(file.fileno()), "r+")
tempfile.TemporaryFile = make_small
sys.exit(zkcoord.cli.main())
"""


def test_output_for_which_the_disk_has_no_room_is_shown_once_and_in_order(cron):
    program = [*cli.PROGRAM[:1], "-c", FULL_DISK]
    assert (0, "one\ntwo\n", "") == cli.finish(cron.start("printf 'one\\ntwo\\n'", program=program))


#: No temporary file can be made, as in a pod with a read-only root file system.
NO_DIRECTORY = (
    "import os, sys, tempfile, zkcoord.cli; tempfile.tempdir = os.devnull; sys.exit(zkcoord.cli.main())"
)


@pytest.mark.parametrize(
    ("start", "is_held"), [(NO_DIRECTORY, True), (FULL_DISK, False)], ids=["no directory", "full disk"]
)
def test_last_lines_of_each_attempt_are_kept_without_a_temporary_file(cron, zk, path, start, is_held):
    script = "if [ $ZKCOORD_ATTEMPT = 1 ]; then seq 2000 >&2; else echo second >&2; echo out; fi; exit 3"
    program = [*cli.PROGRAM[:1], "-c", start]

    code, out, err = cli.finish(cron.start(script, "--attempts", "2", "--keep-output", program=program))

    numbers = [str(number) for number in range(1, 2001)]
    assert (3, "out\n", ["second"] if is_held else [*numbers, "second"]) == (code, out, err.splitlines())
    errors = [run["error"].splitlines() for run in json.loads(zk.get(path)[0])["runs"]]
    assert [["exit code 3", *numbers[-10:]], ["exit code 3", "second"]] == errors


@pytest.mark.parametrize(
    ("start", "to", "attempts"),
    [(NO_DIRECTORY, 1, 2), (NO_DIRECTORY, 2, 2), (FULL_DISK, 1, 1), (FULL_DISK, 2, 2)],
    ids=["no directory-1", "no directory-2", "full disk-1", "full disk-2"],
)
def test_a_stalled_reader_delays_no_attempt_without_a_temporary_file(cron, zk, path, start, to, attempts):
    program = [*cli.PROGRAM[:1], "-c", start]
    script = f"[ $ZKCOORD_ATTEMPT = 2 ] || head -c 100000 /dev/zero >&{to}; exit 3"  # one pipe is not enough
    process = cron.start(script, "--attempts", "2", "--keep-output", program=program)

    wait_until(lambda: zk.exists(path) and attempts == zk.get(path)[0].count(b"exit code 3"))

    assert 3 == cli.finish(process)[0]


def test_closed_output_is_no_reason_not_to_run(hosts, path, tmp_path):
    line = f"exec {' '.join(cli.PROGRAM)} run --slot 1 {path} touch {tmp_path}/done <&- >&- 2>&-"
    ended = subprocess.run(["sh", "-c", line], env=cli.environment(hosts), check=False)
    assert (0, True) == (ended.returncode, (tmp_path / "done").exists())


def test_tells_a_person_at_a_terminal_what_it_waits_for_and_why_nothing_ran(coordinator, hosts, path):
    Job(path, coordinator).ensure_record()
    command = [*cli.patched(common__waiting__REPORT_S=0.1), "run", "--slot", "1", path, "true"]
    with ZkLock(f"{path}/lock", client=coordinator, label="yesterday"):
        terminal = cli.on_terminal(hosts, command=command)
        terminal.wait_for(b"held by yesterday")
    assert 0 == terminal.finish()[0]

    code, shown = cli.on_terminal(hosts, command=command).finish()
    assert (0, True) == (code, b"has already ended (done)" in shown)


def test_tells_a_person_at_a_terminal_why_a_failed_command_begins_again(hosts, path):
    command = [*cli.PROGRAM, "run", "--slot", "1", "--retry-delay", "0.1", "--attempts", "2", path, "false"]
    code, shown = cli.on_terminal(hosts, command=command).finish()
    assert (1, 1) == (code, shown.count(b"attempt 1 of 2 failed with exit code 1"))


def test_ctrl_c_of_a_person_at_a_terminal_is_the_end(hosts, path):
    terminal = cli.on_terminal(
        hosts, "run", "--slot", "1", path, "--", "sh", "-c", "echo begun; exec sleep 100"
    )
    terminal.wait_for(b"begun")
    terminal.type(b"\x03")

    code, shown = terminal.finish()
    assert (exit_codes.INTERRUPTED, False) == (code, b"tries again" in shown)

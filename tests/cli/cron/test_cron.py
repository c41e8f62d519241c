"""`zkcoord cron` as a process. Its jobs have missed their last New Year, so they run at once, and only once."""

import json
import os
import select
import shlex
import signal
import subprocess
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.subprocesses import cli
from tests.support.subprocesses.cron_hosts import cron as cron
from tests.support.waiting import wait_until
from zkcoord._runtime.deadline import Deadline

pytestmark = [pytest.mark.system, pytest.mark.servers("embedded")]


@pytest.mark.parametrize("store", ["zookeeper", "sqlite"])
def test_each_line_runs_on_one_host_with_its_variables_and_named_output(cron, store):
    if store == "sqlite":
        cron.hosts = cron.client = f"sqlite:///{cron.folder}/jobs.db"
    hook = f"--on-end 'echo $WORD $ZKCOORD_OUTCOME | tee {cron.folder}/ended'"
    one = (hook, "echo $WORD ${BASH_VERSION:+bash} $ZKCOORD_ATTEMPT; cat; printf rest >&2")
    other = "echo ran >> runs; until [ -e go ]; do sleep 0.02; done; echo other"
    cron.write(one, other, top="SHELL=/bin/bash\nWORD=hello")
    processes = [cron.start(stdin=subprocess.PIPE) for _ in range(2)]
    wait_until(
        lambda: 2 in (len(cron.job(1).lock().queue()), len(cron.lines("runs")))
    )  # both hosts are there
    wait_until(lambda: cron.lines("runs"))
    time.sleep(0.3)  # in which the second host would start it, too
    (cron.folder / "go").touch()
    assert ["ran"] == cron.lines("runs")
    wait_until(lambda: cron.lines("ended") and ["done"] == cron.states(1))
    codes, outs, errs = zip(*map(cron.end, processes), strict=True)
    assert (0, 0) == codes
    assert ["/0: hello bash 1", "/0: hello done", "/1: other"] == sorted("".join(outs).splitlines())
    assert "/0: rest\n" in "".join(errs)
    assert 2 == "".join(errs).count("is done after")


def test_command_that_would_wait_for_the_lock_of_its_own_job_is_refused(cron):
    inner = f"{shlex.join(cli.PROGRAM)} run {cron.path}/0/lock true"
    cron.write(f"{inner}; echo $? > code")
    cron.start()
    assert ["64"] == wait_until(lambda: cron.lines("code"))


def json_lines(text):
    lines = [json.loads(line) for line in text.splitlines()]
    assert all(["time", "level", "event", "job", "slot"] == [*line][:5] for line in lines), text
    assert all(datetime.fromisoformat(line.pop("time")).tzinfo is UTC for line in lines)
    return lines


def test_json_log_has_an_object_for_each_line_and_output_stays_a_string(cron):
    command = """echo '{"a": 1}'; printf '\\377 7' >&2; exit $((2 - ZKCOORD_ATTEMPT))"""
    cron.write(("--retry-delay 0", command), top="MAILTO=ops")
    process = cron.start("--log-format", "json")
    wait_until(lambda: ["failed", "done"] == cron.states())
    _, out, err = cron.end(process)
    run = {"job": "/0", "slot": cron.job(0).read_history(Deadline(30)).runs[0].slot}
    output = {"level": "info", "event": "job.output", **run}
    assert [{**output, "stream": "stdout", "text": '{"a": 1}'}] * 2 == json_lines(out)
    lines = json_lines(err)
    assert [{**output, "stream": "stderr", "text": "\\xff 7"}] * 2 == [
        one for one in lines if "stream" in one
    ]
    assert [
        ("warning", "cron.warning", None),
        ("info", "cron.started", None),
        ("info", "job.started", run["slot"]),
        ("error", "job.attempt_failed", run["slot"]),
        ("info", "job.started", run["slot"]),
        ("info", "job.done", run["slot"]),
    ] == [(one["level"], one["event"], one["slot"]) for one in lines if not {"stream", "signal"} & set(one)]


@pytest.mark.timing
def test_json_log_has_the_warnings_of_the_library(cron, proxy):
    cron.write(WAITS)
    cron.hosts = proxy.hosts
    process = cron.start("--log-format", "json", "--session-timeout", "2")
    assert "begun" == json_lines(process.stdout.readline())[0]["text"]
    proxy.cut()
    assert any(json_lines(line)[0]["event"] == "grant.lost" for line in process.stderr)


@pytest.mark.parametrize("content", ["@daily unnamed", ""])
def test_json_log_has_the_errors_of_the_file(cron, content):
    (cron.folder / "crontab").write_text(content)
    code, _, err = cli.finish(cron.start("--log-format", "json"))
    assert (64, [("error", "cron.invalid")]) == (
        code,
        [(one["level"], one["event"]) for one in json_lines(err)],
    )


def test_command_gets_the_bytes_of_the_file_in_any_locale(cron):
    cron.write("echo Größe $WORD > said", top="WORD=€")
    cron.start(env={"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"})
    wait_until(lambda: ["done"] == cron.states())
    assert "Größe €\n".encode() == (cron.folder / "said").read_bytes()


def test_output_is_live_and_term_is_passed_on_and_waited_for(cron):
    cron.write("trap 'sleep 0.5; echo tidied; exit 0' TERM; echo begun; while :; do sleep 0.05; done")
    working = cron.start()
    assert working.stdout.readline().endswith("/0: begun\n")
    waiting = cron.start()
    wait_until(lambda: 2 == len(cron.job(0).lock().queue()))
    assert (0, "") == cron.end(waiting)[:2]
    code, out, err = cron.end(working)
    assert (0, "/0: tidied\n") == (code, out)
    assert ["failed"] == cron.states()
    assert "has exited with 0 after TERM" in err


WAITS = "echo begun; until [ -e go ]; do sleep 0.05; done"


@pytest.mark.parametrize("name", ["USR1", "USR2"])
def test_reload_signal_of_other_crons_kills_nothing_and_reaches_a_handler(cron, name):
    cron.write(WAITS, f"trap 'touch go' {name}; {WAITS}")
    process = cron.start()
    assert all(process.stdout.readline().endswith("begun\n") for _ in range(2))
    process.send_signal(signal.Signals[f"SIG{name}"])
    wait_until(lambda: ["done"] == cron.states(0) == cron.states(1))
    assert (
        f"got {name}: passing it only to running commands that handle it; there is no" in cron.end(process)[2]
    )


@pytest.mark.parametrize("name", ["TERM", "HUP", "QUIT"])
def test_signal_to_end_is_announced_and_a_command_may_finish(cron, name):
    (cron.folder / "work").write_text(f"trap 'touch go' {name}; {WAITS}; sleep 0.5; echo finished")
    cron.write(("--quiet --grace 0.1", "sh work 2> /dev/null | cat"))
    process = cron.start()
    assert process.stdout.readline().endswith("begun\n")
    process.send_signal(signal.Signals[f"SIG{name}"])
    code, out, err = cli.finish(process)
    assert (0, f"{cron.path}/0: finished\n", ["failed"]) == (code, out, cron.states())
    assert f"has exited with 0 after {name}" in err
    assert f"got {name}: passing it to the running commands, and exiting" in err


@pytest.mark.parametrize(
    ("of_job", "of_cron", "top", "name"),
    [
        ("--let-finish", [], "", "TERM"),
        ("", ["--let-finish"], "", "INT"),
        ("", [], "ZKCOORD_RUN_LET_FINISH=1", "HUP"),
    ],
    ids=["job", "cron", "variable"],
)
def test_let_finish_keeps_the_first_signal_from_an_ordinary_line(cron, of_job, of_cron, top, name):
    cron.write((f"{of_job} --on-end 'echo $ZKCOORD_OUTCOME'", f"{WAITS}; echo finished"), top=top)
    process = cron.start(*of_cron)
    assert process.stdout.readline().endswith("begun\n")
    process.send_signal(signal.Signals[f"SIG{name}"])
    assert any("letting the command finish" in line for line in process.stderr)
    (cron.folder / "go").touch()
    code, out, err = cli.finish(process)
    assert (0, "/0: finished\n/0: done\n", ["done"]) == (code, out.replace(cron.path, ""), cron.states())
    assert "after the signal" not in err


def test_let_finish_is_only_for_its_job_and_a_second_signal_ends_that(cron):
    cron.write(("--let-finish", WAITS), WAITS)
    process = cron.start()
    assert all(process.stdout.readline().endswith("begun\n") for _ in range(2))
    process.terminate()
    wait_until(lambda: ["failed"] == cron.states(1))
    time.sleep(0.5)  # two signals at once count as one
    assert ["running"] == cron.states(0)
    assert (0, ["failed"]) == (cron.end(process)[0], cron.states(0))


def test_stalled_reader_of_stdout_holds_up_only_the_jobs_that_print_to_it(cron):
    """The long line fills the pipe, which this test does not read."""
    silent = "until [ -e go ]; do sleep 0.05; done"
    cron.write("head -c 1000000 /dev/zero", silent, f"{silent}; echo said >&2")
    process = cron.start()
    assert select.select([process.stdout], [], [], cli.END_S)[0]
    (cron.folder / "go").touch()
    wait_until(lambda: ["done"] == cron.states(1) == cron.states(2))
    assert ["running"] == cron.states(0)


def test_first_signal_lets_the_hook_finish(cron):
    hook = f"echo begun; until [ -e {cron.folder}/asked ]; do sleep 0.05; done; sleep 0.3; echo sent"
    other = "trap 'touch asked; exit 1' TERM; echo begun; while :; do sleep 0.05; done"
    cron.write((f"--attempts 1 --on-end '{hook}'", "false"), other)
    process = cron.start()
    assert all(process.stdout.readline().endswith("begun\n") for _ in range(2))
    assert (0, "/0: sent\n") == cron.end(process)[:2]


def test_each_message_names_its_job(cron):
    cron.write(("--quiet --on-end 'exit 3'", "sleep 60 & echo $ZKCOORD_AUTH"))
    process = cron.start(env={"ZKCOORD_AUTH": "digest:a:b", "ZKCOORD_ACL": "world:anyone:cdrwa"})
    lines = [process.stderr.readline().replace(cron.path, "") for _ in range(4)][1:]
    starts = "warning: `run` withholds", "the command has exited, but left", "--on-end failed"
    assert all(line.startswith(f"zkcoord: /0: {start}") for line, start in zip(lines, starts, strict=True)), (
        lines
    )


def test_second_signal_kills_and_another_host_takes_over(cron):
    cron.write(
        "echo $$ >> pids; trap 'echo >> asked 1' TERM; while [ $ZKCOORD_ATTEMPT = 1 ]; do sleep 0.05; done"
    )
    first = cron.start()
    wait_until(lambda: cron.lines("pids"))
    cron.start()
    first.terminate()
    wait_until(lambda: cron.lines("asked"))
    time.sleep(0.3)  # two signals at once count as one
    assert "exit code 137" in cron.end(first)[2]
    wait_until(lambda: ["failed", "done"] == cron.states())


def test_killed_cron_takes_its_commands_along(cron):
    cron.write("echo $$ >> pids; exec sleep 600")
    process = cron.start()
    (pid,) = wait_until(lambda: cron.lines("pids"))
    process.kill()
    wait_until(lambda: not Path("/proc", pid).exists())


def test_failing_job_is_tried_again_keeps_its_output_and_ends_nothing(cron):
    cron.write(("--attempts 2 --retry-delay 0 --keep-output", "echo try $ZKCOORD_ATTEMPT >&2; exit 3"))
    process = cron.start()
    wait_until(lambda: ["failed", "failed"] == cron.states())
    assert "exit code 3\ntry 2" == cron.job(0).read_history(Deadline(30)).runs[-1].error
    code, _, err = cron.end(process)
    assert 0 == code
    assert "/0: try 1\nzkcoord: /0: attempt 1 of 2 at" in err


def test_new_job_and_one_beyond_catch_up_wait(cron):
    cron.write(("--catch-up 400d", "true"), "true")
    with (cron.folder / "crontab").open("a") as file:
        file.write(f"# job: {cron.path}/2 --catch-up 400d\n@yearly true\n")
    process = cron.start("--catch-up", "0")
    wait_until(lambda: ["done"] == cron.states(0) and cron.client.client.exists(f"{cron.path}/2"))
    assert "is not caught up" in cron.end(process)[2]
    assert [] == cron.states(1) == cron.states(2)


def test_cron_that_starts_in_an_outage_makes_up_the_run(cron, proxy):
    cron.write("true")
    cron.hosts = proxy.hosts
    proxy.cut()
    process = cron.start()
    assert any("waits for its store" in line for line in process.stderr)
    proxy.restore()
    wait_until(lambda: ["done"] == cron.states())


def test_cron_ends_if_it_can_start_no_more_commands(cron):
    cron.write("true")
    process = cron.start()
    wait_until(lambda: ["done"] == cron.states())
    (launcher,) = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    os.kill(int(launcher), signal.SIGKILL)
    assert 125 == cli.finish(process)[0]


@pytest.mark.slow
@pytest.mark.servers("real")
def test_hundred_lines_run_at_the_same_time_in_one_session(cron):
    """ZooKeeper allows 60 connections from one address. Each command waits until all have begun."""
    os.mkfifo(cron.folder / "gate")
    gate = os.open(cron.folder / "gate", os.O_RDWR)
    cron.write(*["exec 3< gate; echo $ZKCOORD_LOCK_SESSION >> begun; cat <&3"] * 100)
    cron.start()
    wait_until(lambda: 100 == len(cron.lines("begun")))
    os.close(gate)
    assert 1 == len(set(cron.lines("begun")))
    for number in range(100):
        wait_until(lambda number=number: ["done"] == cron.states(number))


def test_as_process_one_it_reaps_orphans_and_obeys_term(cron):
    apart = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child"]
    if subprocess.run([*apart, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot make a namespace of processes")
    cron.write(
        "setsid sh -c 'touch away; until [ -e go ]; do sleep 0.05; done' & until [ -e away ]; do :; done"
    )
    outer = cron.start(program=[*apart, *cli.PROGRAM])

    def children(pid):
        return " ".join(one.read_text() for one in Path(f"/proc/{pid}/task").glob("*/children")).split()

    wait_until(lambda: ["done"] == cron.states())
    (first,) = children(outer.pid)
    wait_until(lambda: 2 == len(children(first)))  # the launcher and the orphan
    (cron.folder / "go").touch()
    wait_until(lambda: 1 == len(children(first)))
    os.kill(int(first), signal.SIGTERM)
    assert 0 == cli.finish(outer)[0]


def test_commands_start_in_the_directory_of_the_file(cron):
    (cron.folder / "app").mkdir()
    cron.write("cd - && pwd -P > ../where", top=f"ZKCOORD_CRON_DIR={cron.folder}/app")
    cron.start()
    assert [str(cron.folder.resolve() / "app")] == wait_until(lambda: cron.lines("where"))

"""`zkcoord cron --run`. Times are in January 2027, in UTC; the 8th is a Friday."""

import json
import subprocess
import sys
from datetime import UTC, datetime

import pytest

from tests.support.subprocesses import cli
from zkcoord.recipes._jobs.jobs import Job

pytestmark = pytest.mark.servers("embedded")

#: The program ``zkcoord`` with the time of its first argument.
PROGRAM = """
import sys, datetime
from zkcoord._runtime import clock
from zkcoord.cli.app import run
clock.wall = datetime.datetime.fromisoformat(f"2027-01-{sys.argv[1]}Z").timestamp
sys.exit(run(sys.argv[2:]))
"""

NIGHTLY = "# job: JOB\n30 1 * * * echo $ZKCOORD_SLOT"


@pytest.fixture
def by_hand(hosts, path, tmp_path):
    """Gives the exit code, stdout and stderr of ``--run`` for the job JOB of a crontab."""

    def call(text, when, *options, **env):
        (tmp_path / "crontab").write_text(text.replace("JOB", path))
        words = "cron", str(tmp_path / "crontab"), "--run", path, *options
        program = [sys.executable, "-c", PROGRAM, when]
        process = cli.start(hosts, *words, env={"TZ": "UTC", **env}, stdin=subprocess.PIPE, program=program)
        code, out, err = cli.finish(process, "typed\n")
        return code, out, err.replace(path, "JOB")

    return call


@pytest.fixture
def stored(zkcoord, path):
    return lambda: json.loads(zkcoord("jobs", path, "--json")[1])[0]


@pytest.mark.system
def test_newest_due_run_has_the_command_variables_zone_and_options_of_its_line(by_hand, stored):
    text = """
        MAILTO=ops
        CRON_TZ=Europe/Berlin
        SHELL=/bin/bash
        WORD=weekday
        # job: JOB --on-end 'echo $WORD $ZKCOORD_OUTCOME'
        30 1 * * mon-fri echo $WORD $ZKCOORD_SLOT ${BASH_VERSION:+bash} $ZKCOORD_CRON_LOG_FORMAT; cat
        WORD=weekend
        # job: JOB
        30 1 * * sat,sun echo other line
        # job: JOB-other
        * * * * * echo other job
    """
    # The run of Saturday is due in ten seconds.
    result = by_hand(text, "09T00:29:50", TZ="America/New_York", ZKCOORD_CRON_LOG_FORMAT="json")
    assert (0, "weekday 2027-01-08T00:30Z bash\nweekday done\n", "") == result
    job = stored()
    assert ("Europe/Berlin", "2027-01-09T00:30") == (job["zone"], job["next_at"][:16])
    assert [("2027-01-08T00:30Z", "done")] == [(run["slot"], run["state"]) for run in job["runs"]]


@pytest.mark.system
def test_run_that_is_done_is_repeated_only_with_again_and_only_once(by_hand, stored):
    text = "# job: JOB --quiet\n30 1 * * * echo ran; exit $CODE"
    assert (0, "ran\n", "") == by_hand(text, "08T03:00", CODE="0")
    code, out, err = by_hand(text, "08T09:00", ZKCOORD_CRON_AGAIN="1")
    assert (0, "", 1) == (code, out, err.count("\n"))
    assert "not run here: JOB for 2027-01-08T01:30Z has already ended (done)" in err
    assert (3, "ran\n", "") == by_hand(text, "08T09:00", "--again", CODE="3")
    assert ["failed", "done"] == [run["state"] for run in stored()["runs"]]


@pytest.mark.system
def test_run_that_failed_long_ago_exits_with_its_code_and_advises_again(by_hand):
    text = "# job: JOB --attempts 2 --retry-delay 0\n30 1 * * * echo $ZKCOORD_ATTEMPT; exit 3"
    assert (3, "2\n", "") == by_hand(text, "08T01:31")
    code, out, err = by_hand(text, "08T09:00")
    assert (3, "") == (code, out)
    assert "has failed for good" in err
    assert err.endswith("to run it again, add --again\n")


@pytest.mark.system
def test_quiet_hides_neither_a_busy_lock_nor_a_pause(by_hand, zkcoord, coordinator, path, monkeypatch):
    text = "# job: JOB --quiet --wait 0\n30 1 * * * echo ran"
    assert 0 == by_hand(text, "08T03:00")[0]
    with Job(path, coordinator).lock():
        code, out, err = by_hand(text, "09T03:00")
    assert (1, "", True) == (code, out, "JOB/lock is held" in err)
    monkeypatch.setattr("zkcoord._runtime.clock.wall", datetime(2027, 1, 9, 3, tzinfo=UTC).timestamp)
    assert 0 == zkcoord("pause", path, "--for", "1h")[0]
    code, out, err = by_hand(text, "09T03:10")
    assert (0, "", True) == (code, out, "JOB is paused" in err)


@pytest.mark.system
def test_schedule_is_never_changed_and_no_advice_would_change_it(by_hand, stored):
    assert 0 == by_hand(NIGHTLY, "08T03:00", TZ="Europe/Berlin")[0]
    for text, advice in (NIGHTLY, "with TZ=Europe/Berlin"), (NIGHTLY.replace("30", "45"), "use the crontab"):
        code, out, err = by_hand(text, "09T09:00", "--again", TZ="America/New_York")
        assert (64, "", True, False) == (code, out, advice in err, "reschedule" in err)
    same = NIGHTLY.replace("30 1", "30 01")
    assert (0, "2027-01-09T00:30Z\n", "") == by_hand(same, "09T09:00", TZ="Europe/Paris")
    job = stored()
    assert ("30 1 * * *", "Europe/Berlin", 2) == (job["every"], job["zone"], len(job["runs"]))


def test_no_variable_switches_it_on(check, monkeypatch):
    for name, value in {"RUN": "/a", "JOB": "/a", "AGAIN": "1"}.items():
        monkeypatch.setenv(f"ZKCOORD_CRON_{name}", value)
    assert (0, "") == check("# job: /a\n@daily true")[::2]


@pytest.mark.parametrize(
    ("line", "options", "problem"),
    [
        ("", ["--run", "/b"], "crontab has no job /b"),
        ("", ["--run", ""], "--run is empty"),
        ("", ["--again"], "--again needs --run"),
        ("", ["--run", "/a", "--check"], "--run and --check exclude each other"),
        ("", ["--run", "/a", "--convert", "/cron"], "--run and --convert exclude each other"),
        ("# job: /a\n@never true", ["--run", "/a"], "crontab, line 4: "),
    ],
)
def test_wrong_usage_is_refused(read, line, options, problem):
    code, out, err = read(f"# job: /a\n@daily true\n{line}", *options)
    assert (64, "") == (code, out)
    assert problem in err


@pytest.mark.system
def test_line_with_the_flag_of_cronie_runs(by_hand):
    assert (0, "saved\n") == by_hand("# job: JOB\n30 1 * * * -n echo saved", "08T09:00")[:2]


@pytest.mark.system
def test_command_starts_in_the_directory_of_its_file_which_must_exist(by_hand, tmp_path):
    text = f"HOME={tmp_path}\nZKCOORD_CRON_DIR=~/app\n# job: JOB\n30 1 * * * pwd -P; echo $ZKCOORD_CRON_DIR"
    code, out, err = by_hand(text, "08T09:00")
    assert (64, "", True) == (code, out, "line 4: the command cannot start in" in err)
    (tmp_path / "app").mkdir()
    assert (0, f"{tmp_path.resolve()}/app\n\n", "") == by_hand(text, "08T09:00")

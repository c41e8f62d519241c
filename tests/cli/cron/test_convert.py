"""``zkcoord cron --convert``."""

import os
import re
import select
import shlex
import socket
import subprocess
import tempfile

import pytest

from tests.support.subprocesses import cli, programs
from tests.support.waiting import wait_until
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.cron.crontab import MAX_FILE_BYTES
from zkcoord.cli.cron.run_arguments import comment_parser, run_arguments_for

ORDINARY = """\
# m h dom mon dow command
PATH=/usr/bin:/bin

# Job: remove old sessions
30 1 * * *\tcd /srv/shop && ./manage.py clearsessions
#0 2 * * * disabled
  @daily backup --since $(date +\\%F)
"""


def names(out):
    return [line.split()[2] for line in out.splitlines() if line.startswith("# job:")]


def test_each_line_gets_a_name_and_one_attempt_and_all_lines_stay(convert, check):
    code, out, err = convert(ORDINARY, "/shop")
    assert (0, "") == (code, err)
    added = [line for line in out.splitlines() if line not in ORDINARY.splitlines()]
    assert ORDINARY.splitlines() == [line for line in out.splitlines() if line not in added]
    assert "is then retried" in added[-5]
    assert all(words in out for words in ("only one of the hosts", "logrotate", "is caught up", "own prefix"))
    assert "ZKCOORD_RUN_LET_FINISH=1" == added[-3]
    assert ["# job: /shop/manage-clearsessions --attempts 1", "# job: /shop/backup --attempts 1"] == added[
        -2:
    ]
    code, shown, err = check(out)
    assert (0, "") == (code, err)
    assert ["1 attempt"] * 2 == [line.split("\t")[-1] for line in shown.splitlines()]
    assert (0, out, "") == convert(out)


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("/usr/local/bin/Nightly_Backup.sh > /dev/null 2>&1", "nightly-backup"),
        ("cd /srv && . venv/bin/activate && python3 manage.py send_mail", "manage-send-mail"),
        ("[ -x /usr/bin/certbot ] && certbot renew -q", "certbot-renew"),
        ("if test -f on; then nice -n 19 php artisan schedule:run; fi", "artisan-schedule-run"),
        ("sleep $((RANDOM / 99)); flock -n /tmp/a.lock -c './import.py all'", "import-all"),
        ("(TOKEN=secret chronic-sync --password secret) | logger", "chronic-sync"),
        ("curl -fsS https://example.com/ping/secret", "curl"),
        ("./résumé.sh # a comment", "resume"),
        ("./備份", "job"),
        ("date >> log", "date"),
        ("lock", "lock-2"),
        ("env " * 2_000, "env-env-env"),
        ("/bin/bash -lc 'cd /srv && ./report daily' >> log", "report-daily"),
        ("x" * 500, "x" * 40),
    ],
    ids=lambda value: value[:20],
)
def test_name_says_what_the_line_runs_and_has_no_option(convert, command, name):
    assert [f"/shop/{name}"] == names(convert(f"@daily {command}")[1])


@pytest.mark.parametrize(
    ("command", "is_marked"),
    [
        ("[ -x a ] && a", True),
        ("a 2>&1 | grep -v ok >> log", True),
        ("test -x a && a || true", False),
        ("a | grep -v ok | logger", False),
        ("cd a && b", False),
    ],
)
def test_line_that_exits_with_one_when_all_is_well_gets_a_comment(convert, command, is_marked):
    assert is_marked == ("can exit with 1" in convert(f"@daily {command}")[1])


@pytest.mark.parametrize(
    ("one", "other", "is_shared"),
    [
        ("flock /run/a dump", "/usr/bin/flock -x -n /run/a load", True),
        ("flock -w 0.5 -E 0 /run/a dump", "nice flock --timeout 5 --verbose '/run/a' -c 'load; more'", True),
        ("flock -xw 5 1.lock dump", "sh -c 'flock --wait=5 ./1.lock load'", True),
        ("cd /run && flock a dump", '(flock -n 200 && load) 200> "/run/a"', True),
        ("flock /run/a dump", "flock -n /run/own flock /run/a load", True),
        ("flock /run/a dump", "flock /run/own -c 'flock /run/a load'", True),
        ("flock /run/a dump", "flock /run/b load", False),
        ("flock -w 5 /run/a dump", "flock -w 5 /run/b load", False),
        ("cd /shop && flock lock dump", "cd /blog && flock lock load", False),
        ("(flock 9; dump) 9> /run/a", "(flock 9; load) 9> /run/b", False),
        ("flock 9", "flock 9", False),
        ("flock /run/a dump; flock /run/a load", "report  # without flock /run/a", False),
        ("count-flock sheep", "count-flock sheep", False),
    ],
)
def test_lines_that_share_a_flock_are_refused(convert, one, other, is_shared):
    code, out, err = convert(f"@daily {one}\n@hourly {other}\n", "/shop")
    assert (64 * is_shared, not is_shared) == (code, one in out and other in out)
    assert (is_shared, is_shared) == (bool(err), "line 2: lines 1 and 2 share a flock" in err)


def test_flock_of_named_lines_counts_unless_they_are_one_job(convert):
    named = "# job: /a\n0 1 * * * flock lock dump\n# job: /a\n0 2 * * * flock lock load\n"
    assert "" == convert(named)[2]
    code, _, err = convert(f"@daily flock lock report\n{named}")
    assert (64, True) == (code, "lines 1, 3 and 5 share a flock" in err)
    assert "NAME must be the same in each line" in err
    code, _, err = convert(f"# job: /b\n@daily flock lock report\n{named}")  # It may be running like that.
    assert (0, True) == (code, "warning: lines 2, 4 and 6 share a flock" in err)


@pytest.mark.system
@pytest.mark.servers("embedded")
def test_lines_exclude_each_other_on_two_hosts_with_the_advice_for_flock(hosts, path, tmp_path):
    def start(*words):
        # Each host has its own directory, and with it another store for a command that is given no --hosts.
        env = cli.environment("sqlite:///local.db")
        command = [*cli.PROGRAM, "cron", "--hosts", hosts, str(crontab), *words]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        return programs.start(command, cwd=tempfile.mkdtemp(dir=tmp_path), env=env, **pipes)

    crontab, log, gate = (tmp_path / name for name in ("crontab", "log", "gate"))
    os.mkfifo(gate)
    crontab.write_text(
        "@daily flock file sh -c 'echo begun >> ../log; cat ../gate; echo ended >> ../log'\n"
        "@daily flock -n file sh -c 'echo tried >> ../log'\n"
        "@daily flock file sh -c 'echo waited >> ../log'\n"
    )
    _, _, err = cli.finish(start("--convert", path))
    run, option = re.search(r"replace `flock FILE` with `(.*)`; for -n, add (.*) after run", err).groups()
    run = run.replace("HOSTS", hosts).replace("zkcoord", shlex.join(cli.PROGRAM), 1)
    text = crontab.read_text().replace("flock -n file", run.replace(" run ", f" run {option} "))
    crontab.write_text(text.replace("flock file", run))
    _, out, _ = cli.finish(start("--convert", path))
    crontab.write_text(out)
    holding, trying, waiting = names(out)

    holder = start("--run", holding)
    wait_until(log.exists)
    waiter = start("--run", waiting)
    tried = cli.finish(start("--run", trying))
    gate.write_text("")

    assert [0, 1, 0] == [cli.finish(holder)[0], tried[0], cli.finish(waiter)[0]]
    assert ["begun", "ended", "waited"] == log.read_text().split()


def test_names_are_unique_and_named_lines_keep_their_options(convert):
    named = "# job: /shop/a --attempts 5\n@daily b\n# job: /shop/a-3/part\n@daily c\n"
    code, out, _ = convert("@daily a\n@hourly a\n@daily ./a-2\n" + named)
    assert (0, ["/shop/a-2", "/shop/a-4", "/shop/a-2-2", "/shop/a", "/shop/a-3/part"]) == (code, names(out))
    assert out.endswith(named)


def test_only_the_new_jobs_get_let_finish(convert):
    out = convert("@daily a\n# job: /shop/b\n@daily b\n@daily c\n@daily d\n")[1]
    assert [
        "# job: /shop/a --attempts 1 --let-finish",
        "# job: /shop/b",
        "ZKCOORD_RUN_LET_FINISH=1",
        "# job: /shop/c --attempts 1",
        "# job: /shop/d --attempts 1",
    ] == [line for line in out.splitlines() if line.startswith(("# job:", "ZKCOORD"))]
    assert 1 == convert("ZKCOORD_RUN_LET_FINISH=0\n@daily a\n")[1].upper().count("FINISH")


@pytest.mark.parametrize(("prefix", "path"), [("shop/", "/shop/a"), ("/it's # a/b", "/it's # a/b/a")])
def test_prefix_is_any_path(convert, check, prefix, path):
    assert path == check(convert("@daily a", prefix)[1])[1].split("\t")[0]


@pytest.mark.parametrize("prefix", ["", "/", "/a/../b", "/a\nb", "/a" * 500])
def test_bad_prefix_is_refused(convert, prefix):
    code, out, err = convert("@daily a", prefix)
    assert (64, "") == (code, out)
    assert "--convert" in err


def test_all_that_cannot_be_converted_is_reported_by_its_line_in_the_original(convert):
    code, out, err = convert("@daily fine\n@reboot root /bin/start\n@daily fine\n0 1 * * * root date +%F\n")
    assert (64, "") == (code, out)
    expected = [(2, "'root'"), (2, "@reboot"), (4, "'root'"), (4, "cron")]
    assert expected == [(int(line.split()[3][:-1]), line.split()[4]) for line in err.splitlines()]


@pytest.mark.slow
def test_file_that_would_outgrow_the_limit_is_refused(convert):
    code, out, err = convert("#" * (MAX_FILE_BYTES - 20) + "\n@daily a")
    assert (64, "") == (code, out)
    assert "split the file" in err


def test_windows_file_is_printed_as_utf_8_and_a_comment_keeps_its_bytes(convert):
    assert convert(ORDINARY) == convert(ORDINARY.replace("\n", "\r\n").encode("utf-16"))
    assert convert(b"# Gr\xf6\xdfe\n@daily a")[1].startswith("# Gr\udcf6\udcdfe\n")


@pytest.mark.parametrize(
    "prefix", ["/cron", "jobs/", "/app/jobs", "/prod/cron-jobs", "/Tasks", "/srv", "/var/www", "/cron/$APP"]
)
def test_no_line_is_named_under_a_prefix_that_names_no_application(convert, prefix):
    named = "# job: /cron/backup\n@daily backup\n"
    code, out, err = convert(f"{named}@daily cd /srv/shop && ./manage.py send_mail", prefix)
    assert (64, "", True) == (code, out, "--convert /cron/shop" in err)
    assert (0, named, "") == convert(named, prefix)


@pytest.mark.parametrize("prefix", ["/cron/shop", "/shop/cron", "/jobs/jobboard", "/backups", "/srv/shop"])
def test_name_has_no_directory(convert, prefix):
    _, out, err = convert("HOME=/\n@daily cd /srv/blog && ./manage.py send_mail", prefix)
    assert ([f"{prefix}/manage-send-mail"], "") == (names(out), err)


@pytest.mark.parametrize(
    ("text", "directories"),
    [
        ("@daily a\nHOME=/\n@daily b\nHOME=/usr\n@daily c", [None, "/", "/usr"]),
        ("@daily a", [None]),
        ("HOME=/\nZKCOORD_CRON_DIR=/usr\n@daily a", ["/usr"]),
        ("HOME=/\n@daily a\n# job: /running\n@daily b", [None, None]),
    ],
)
def test_lines_start_in_the_home_of_their_file_unless_it_has_names(convert, parse, text, directories):
    code, out, err = convert(text, "/shop")
    jobs = parse(out).jobs.values()
    orders = [run_arguments_for(comment_parser(), job, job.lines[0], CliSettings()) for job in jobs]
    assert (0, directories) == (code, [order.lock_options.directory for order in orders])
    assert ("/running" in text) == ("HOME is only passed" in err)


@pytest.mark.parametrize(("text", "is_reported"), [(r"id\\d+", True), (r"a\\%b", True), (r"id\d+ \%", False)])
def test_two_backslashes_are_reported_and_stay(convert, text, is_reported):
    code, out, err = convert(f"@daily grep '{text}' log")
    assert (0, True, is_reported) == (code, text in out, "line 1: warning: the shell gets" in err)


@pytest.mark.system
@pytest.mark.parametrize("kind", ["socket", "non-blocking pipe"])
def test_standard_input_may_be_of_any_kind(kind):
    reader, writer = [end.detach() for end in socket.socketpair()] if kind == "socket" else os.pipe()
    os.set_blocking(reader, kind == "socket")
    os.write(writer, b"@daily a\n")
    with cli.start("sqlite:///unused.db", "cron", "--convert", "/shop", "-", stdin=reader) as process:
        try:
            wait_until(lambda: process.poll() is not None or not select.select([reader], [], [], 0)[0])
            os.write(writer, b"@daily b\n")
        finally:
            os.close(writer)
            os.close(reader)
        code, out, err = cli.finish(process)
    assert (0, ["/shop/a", "/shop/b"], "") == (code, names(out), err)

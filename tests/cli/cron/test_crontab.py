"""What `zkcoord cron` reads, through ``--check``. Virtual time begins on Monday, 4 January 2027, at 12:00 UTC."""

import codecs
import os
from collections import Counter

import pytest

from zkcoord.cli.app import run
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.cron.crontab import MAX_COMMANDS, MAX_FILE_BYTES, MAX_LINE_LENGTH, read_crontab
from zkcoord.cli.cron.run_arguments import comment_parser, run_arguments_for
from zkcoord.recipes._jobs.timetable import Timetable

CRONTAB = """\
# Größe
MAILTO=""
CRON_TZ=Europe/Berlin
WORD = " a b "

# job: /cron/backup --attempts 2 --on-end 'echo "# ended"'  # nightly
30 1 * * mon-fri  backup --since $(date +\\%F)
CRON_TZ=UTC
# job: /cron/backup
# on weekends
0\t3 * * 6,0\tbackup --full

#job:/cron/tidy
@daily tidy
"""


def test_check_prints_the_next_runs_of_each_job(check):
    code, out, err = check(CRONTAB)
    assert (0, "") == (code, err)
    assert [
        "/cron/backup\tCRON_TZ=Europe/Berlin 30 1 * * mon-fri; CRON_TZ=UTC 0 3 * * 6,0"
        "\t2027-01-05 01:30+01:00\t2027-01-06 01:30+01:00\t2027-01-07 01:30+01:00\t2 attempts",
        "/cron/tidy\tCRON_TZ=UTC @daily"
        "\t2027-01-05 00:00+00:00\t2027-01-06 00:00+00:00\t2027-01-07 00:00+00:00\t3 attempts",
    ] == out.splitlines()


def test_each_line_has_its_command_and_the_variables_above_it(virtual, parse):
    job = parse(CRONTAB).jobs["/cron/backup"]
    tuesday, saturday = (
        job.line_at(line.timetable.planned_times_around(virtual.wall())[1]) for line in job.lines
    )
    assert ("backup --since $(date +%F)", "backup --full") == (tuesday.command, saturday.command)
    assert {"MAILTO": "", "CRON_TZ": "Europe/Berlin", "WORD": " a b "} == tuesday.variables
    order = run_arguments_for(comment_parser(), job, saturday, CliSettings(), 60.0)
    assert ["/bin/sh", "-c", "backup --full"] == order.argv
    assert (2, 'echo "# ended"', 60.0) == (order.options.attempts, order.options.on_end, order.catch_up)
    assert ("/cron/backup/lock", "backup") == (order.lock_options.path, order.lock_options.label)


def test_variables_of_zkcoord_count_but_their_secrets_reach_no_command(parse):
    text = "ZKCOORD_HOSTS=redis://:secret@db\nZKCOORD_RUN_ATTEMPTS=7\n# job: /a --catch-up 5m\n@daily true"
    job = parse(text).jobs["/a"]
    order = run_arguments_for(comment_parser(), job, job.lines[0], CliSettings(), 60.0)
    assert ("redis://:secret@db", 7, 300) == (order.settings.hosts, order.options.attempts, order.catch_up)
    assert {"ZKCOORD_HOSTS": "redis://db"} == order.variables


@pytest.mark.parametrize(
    "data",
    [
        CRONTAB.replace("\n", "\r\n").encode(),
        CRONTAB.replace("\n", "\r").encode(),
        codecs.BOM_UTF8 + CRONTAB.replace("\n", "\r\n").encode() + b"\x1a",
        CRONTAB.replace("\n", "\r\n").encode("utf-16"),
        codecs.BOM_UTF16_BE + CRONTAB.encode("utf-16-be"),
        CRONTAB.encode("cp1252"),
        CRONTAB.replace("\n", " \t\n  ").rstrip().encode(),
        CRONTAB.replace("30 1 *", "30\u00a01\u00a0*").replace("job: ", "job:\u00a0").encode(),
    ],
    ids=["crlf", "cr", "bom", "utf-16", "big-endian", "ansi comment", "blanks", "no-break spaces"],
)
def test_file_from_any_editor_reads_as_a_clean_one(data, tmp_path, parse):
    (tmp_path / "crontab").write_bytes(data)
    assert parse(CRONTAB) == read_crontab(str(tmp_path / "crontab"))


NAMED = "# job: /a\n"


@pytest.mark.parametrize(
    ("text", "number", "cure"),
    [
        ("@daily true", 1, "write one above it, as '# job: /cron/backup'"),
        ("@daily true", 1, "zkcoord cron --convert /cron/APP FILE"),
        (NAMED + "@daily true\n@hourly true", 3, "has no name"),
        (NAMED + "#0 1 * * * old\n0 2 * * * other", 3, "has no name"),
        ("# job: backup\n@daily true", 1, "name is a path"),
        ("# job:\n@daily true", 1, "name is a path"),
        (NAMED + "* * * * * * true", 2, "sixth field"),
        (NAMED + "0 0 12 * * ? true", 2, "sixth field"),
        (NAMED + "0 30 9 * * MON-FRI true", 2, "sixth field"),
        (NAMED + "0 30 23 * * * true", 2, "sixth field"),
        (NAMED + "0 1 * * * 2027 true", 2, "sixth field"),
        (NAMED + "0 1 * * * root /bin/true", 2, "user field"),
        (NAMED + "0 1 * * /bin/true now", 2, "five fields"),
        (NAMED + "61 1 * * * true", 2, "bad minute"),
        (NAMED + "0," * 100 + "1 * * * * true", 2, "200 characters"),
        (NAMED + "9" * 5_000 + " * * * * true", 2, "five fields"),
        (NAMED + "0 0 30 2 * true", 2, "five fields"),
        (NAMED + "0 1 * * *", 2, "has no command"),
        (NAMED + "0 1 * * * -n", 2, "has no command"),
        (NAMED + "0 1 * * * -q true", 2, "flag of another cron"),
        (NAMED + "@daily nohup work >/dev/null 2>&1 &", 2, "remove the last &"),
        (NAMED + "@daily test -e pid || setsid daemon &", 2, "`setsid -f`"),
        (f"CRON_TZ=Europe/Berlin\n{NAMED}30 2 * * * one\n{NAMED}0 3 * * * other", 5, "daylight saving time"),
        (NAMED + "@reboot true", 2, "before `zkcoord cron`"),
        (NAMED + "@every 5m true", 2, "is not a schedule"),
        (NAMED + "@daily date +%F", 2, "write \\%"),
        (NAMED + "@daily true \\", 2, "join the lines"),
        (NAMED + "@daily " + "x" * MAX_LINE_LENGTH, 2, "into a script"),
        (NAMED.encode() + "@daily echo Größe".encode("cp1252"), 2, "save the file as UTF-8"),
        (NAMED + "@daily /opt/bin/zkcoord run --slot @daily /a -- true", 2, "only the command after --"),
        (NAMED + "@daily cd / && zkcoord --hosts zk run '/a' true", 2, "only the command after --"),
        ("\x1b[32m# a comment in five words\x1b[0m", 1, "color code"),
        ("export A=1", 1, "without export"),
        ('A="1" # one', 1, "a line of its own"),
        ("CRON_TZ=Berlin", 1, "Europe/Berlin"),
        ("SHELL=/no/such", 1, "SHELL=/bin/sh"),
        ("# job: /a --atempts 2\n@daily true", 1, "--attempts"),
        ("# job: /a --attempts 0\n@daily true", 1, "--attempts"),
        ("# job: /a nightly backup\n@daily true", 1, "belongs to no option"),
        ("# job: /a --help\n@daily true", 1, "No such option"),
        ("# job: /a --label 'x\n@daily true", 1, "close it"),
        ("# job: /a --slot day\n@daily true", 1, "leave out --slot"),
        ("# job: /a --again\n@daily true", 1, "leave out --again"),
        ("# job: /a --shared\n@daily true", 1, "leave out --shared"),
        ("# job: /a --on-end-timeout 5\n@daily true", 1, "needs --on-end"),
        ("# job: /a --grace 1m\n@daily true", 1, "--session-timeout"),
        ("# job: /a --hosts a:b:c\n@daily true", 1, "hosts"),
        ("# job: /a -q\n@daily true\n# job: /a --wait 0\n@hourly true", 4, "give them once"),
        (NAMED + "0 1 * * * one\n" + NAMED + "0 1 13 * 5 other", 4, "a name of its own"),
        ((NAMED + "@daily true\n") * 51, 102, "1 to 50"),
        ("@daily true\n" * (MAX_COMMANDS + 1), MAX_COMMANDS + 1, "split the file"),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_line_that_cannot_be_taken_is_refused_with_its_number_and_the_cure(check, text, number, cure):
    code, out, err = check(text)
    assert (64, "") == (code, out)
    assert err.startswith(f"zkcoord: crontab, line {number}: ")
    assert cure in err
    assert 1 == err.count("\n")


def test_command_may_take_another_lock(check):
    assert 0 == check(NAMED + "@daily zkcoord run /a/part -- ls /a")[0]


def test_all_bad_lines_are_told_at_once(check):
    _, _, err = check("@daily one\n# job: /a --no\n@daily two\n@daily three")
    assert ["1", "2", "4"] == [line.split()[3].rstrip(":") for line in err.splitlines()]


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ("", "has no job"),
        ("#" * (MAX_FILE_BYTES + 1), "the limit"),
        (CRONTAB.encode("utf-16-le"), "as UTF-8"),
    ],
    ids=["empty", "large", "no byte order mark"],
)
def test_file_that_is_no_crontab_is_refused(check, content, problem):
    code, _, err = check(content)
    assert 64 == code
    assert problem in err


def test_missing_file_is_refused(tmp_path, capsys):
    assert [64, 64] == [run(["cron", str(path)]) for path in (tmp_path, tmp_path / "missing")]
    assert 2 == capsys.readouterr().err.count("cannot read the crontab")


@pytest.mark.parametrize("line", ["MAILTO=ops", "TZ=Asia/Tokyo", "PATH=$PATH:/opt", "A=1 # one"])
def test_variable_that_does_not_do_what_it_seems_to_gets_a_warning(check, line):
    code, _, err = check(f"{line}\n{NAMED}@daily true")
    assert 0 == code
    assert err.startswith("zkcoord: crontab, line 1: warning: ")


@pytest.mark.parametrize("command", ["7z a x", "sync now", "A=1 true", "[ -f x ] && true", "true # 5 * *"])
def test_command_is_not_taken_for_a_field(check, command):
    assert (0, "") == check(f"{NAMED}0 1 * * * {command}")[::2]


@pytest.mark.parametrize(
    ("text", "number", "warning"),
    [
        (NAMED + "0 7 * * * deployer /usr/bin/python3 /srv/report.py", 2, "user field"),
        (NAMED + "0 7 * * * deployer cd /srv && make", 2, "user field"),
        (NAMED + "@daily deployer php artisan inspire", 2, "user field"),
        (NAMED + "@daily deployer TOKEN=1 report", 2, "user field"),
        (NAMED + "0 7 * * * root $HOME/bin/report", 2, "user field"),
        (NAMED + "0 7 * * * root ~/bin/report", 2, "user field"),
        (NAMED + '0 7 * * * root "/opt/my app/report"', 2, "user field"),
        ("HOME=/srv/shop\n" + NAMED + "@daily ./report", 1, "working directory"),
        ("ZKCOORD_CRON_DIR=/no/such\n" + NAMED + "@daily a\n# job: /b\n@daily b", 3, "cannot start in"),
        ("RANDOM_DELAY=5\n" + NAMED + "@daily true", 1, "does not change when"),
        ("ZKCOORD_CRON_CATCH_UP=0\n" + NAMED + "@daily true", 1, "no effect in the file"),
        ("A=1 0 7 * * * report\n" + NAMED + "@daily true", 1, "runs nothing"),
        (NAMED + "@daily true\nCRON_TZ=Asia/Tokyo", 3, "no line uses this CRON_TZ"),
        ("A=1\nA=2\n" + NAMED + "@daily true", 1, "line 2 sets it again"),
        (NAMED + "@daily true\n# job: /b --attempts 1", 3, "no line uses the name /b"),
        ("# job: /b\n" + NAMED + "@daily true", 1, "no line uses the name /b"),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_line_that_may_mean_something_else_under_cron_gets_a_warning(check, text, number, warning):
    code, _, err = check(text)
    assert (0, 1) == (code, err.count("\n"))
    assert err.startswith(f"zkcoord: crontab, line {number}: warning: ")
    assert warning in err


@pytest.mark.parametrize("space", ["\u00a0", "\u202f", "\u2007", "\u3000"])
@pytest.mark.parametrize(
    ("command", "warns"),
    [
        ("tar~-cf~a.tar data", True),
        ("work~# at night", True),
        ("sh~-c 'work now'", True),
        ("sh -c 'work~now'", True),
        ("work $(date~-u)", True),
        ("work `date~-u`", True),
        ("touch '9~AM' \"10~AM\" 11\\~AM", False),
        ("work\t# at~night", False),
    ],
)
def test_space_that_the_shell_does_not_know_gets_a_warning_outside_quotes(check, space, command, warns):
    code, _, err = check(f"{NAMED}@daily {command.replace('~', space)}")
    assert (0, warns) == (code, "line 2: warning: the shell splits no words at a no-break" in err)


@pytest.mark.parametrize(
    ("command", "culprit"),
    [
        ("cronic work", "cronic"),
        ('cronic sh -c "cd /srv && work"', "cronic"),
        ("/usr/bin/cronic /opt/work --all", "cronic"),
        ("cd /srv && A='b c' cronic work", "cronic"),
        ("nice -n 5 flock -n /run/lock cronic work", "cronic"),
        ("/bin/bash -l -c 'cd /srv && cronic work'", "cronic"),
        ("work || echo failed", "|| echo"),
        ("work >/dev/null 2>&1||/bin/echo failed >&2  # mail; please", "|| echo"),
        ('work || echo "failed; see a > b | c at $(date | cut -c1-9)"', "|| echo"),
        ("work && echo done || { printf 'failed' > /dev/stderr; }", "|| printf"),
        ("sh -c 'work || echo failed'", "|| echo"),
        ("flock -x /run/lock work -n || echo failed", "|| echo"),
        ("flock -nE 0 /run/lock work || echo failed", "|| echo"),
        ("flock -w 0.5 -E 0 /run/lock work || echo failed", "|| echo"),
        ("flock -n /run/lock sh -c 'work || echo failed'", "|| echo"),
        ("zkcoord run /locks/a -- work --wait 0 || echo failed", "|| echo"),
        ("[ -f x ] && { work || echo failed; }", "|| echo"),
        ("[ -f x ] && prepare; work || echo failed", "|| echo"),
        ("[ -f done ] || work || echo failed", "|| echo"),
        ("make test all && work || echo failed", "|| echo"),
        ("work && test -s result || echo failed", "|| echo"),
    ],
)
def test_line_that_hides_its_failure_gets_a_warning(check, convert, command, culprit):
    for code, _, err in (read(f"MAILTO=ops\n{NAMED}@daily {command}") for read in (check, convert)):
        assert (0, 1) == (code, err.count("counts as done"))
        assert f"line 3: warning: {culprit} " in err


@pytest.mark.parametrize(
    ("mailto", "command"),
    [
        ("ops", "chronic work"),
        ("ops", "ls /srv/cronic /tmp"),
        ("ops", "cd /srv/cronic && work"),
        ("ops", "echo 'a; cronic work'"),
        ("ops", "work  # it was: true; cronic work || echo failed"),
        ("ops", "work || { echo failed; exit 1; }"),
        ("ops", "work || (echo failed && false)"),
        ("ops", "work || echo failed | mail ops"),
        ("ops", "work || echo failed >> /var/log/failures"),
        ("ops", "work || echo-alert failed"),
        ("ops", "work --since $(cat last || echo 0)"),
        ("ops", "work 'a || echo b'"),
        ('""', "work || echo failed"),
        ("ops", "flock -n /run/lock work || echo busy"),
        ("ops", "cd /srv && /usr/bin/flock -xn lock -c 'work; more' || echo busy"),
        ("ops", "flock -E 3 --nonblock /run/lock work || echo busy"),
        ("ops", "flock -w 10 /run/lock work || echo busy"),
        ("ops", "(flock -n 9 || exit 1; work) 9> /run/lock || echo busy"),
        ("ops", "zkcoord run --wait 0 /locks/a -- work || echo busy"),
        ("ops", "[ -f x ] && work || echo skipped"),
        ("ops", "cd /srv; [[ -f x || -f y ]] && work || echo skipped"),
        ("ops", "cd ${HOME} && test -f x && work || echo skipped"),
        ("ops", "command -v work > /dev/null 2>&1 && work || echo skipped"),
    ],
)
def test_line_that_does_not_rely_on_mail_gets_no_such_warning(check, mailto, command):
    code, _, err = check(f"MAILTO={mailto}\n{NAMED}@daily {command}")
    assert (0, 0) == (code, err.count("counts as done"))


@pytest.mark.parametrize(
    "command", ["php /srv/artisan", "cd /srv && make", "not-here renew -q", "bundle exec rake", "ls /srv"]
)
def test_command_is_not_taken_for_a_user(check, command):
    assert (0, "") == check(f"{NAMED}@daily {command}")[::2]


@pytest.mark.parametrize(
    ("one", "other", "is_refused"),
    [
        ("UTC 0 1 29 2 *", "UTC 0 1 * 2 1#5", True),  # in 2044
        ("UTC 0 1 L * *", "UTC 0 1 28 2 *", True),
        ("UTC 0 1 L * *", "UTC 0 1 28 3 *", False),
        ("UTC 0 1 * * 1-5", "UTC 0 1 * * 6,7", False),
        ("UTC */2 * * * *", "UTC 1-59/2 * * * *", False),
        ("UTC 0 23 * * mon", "Asia/Tokyo 0 8 * * tue", True),
        ("UTC 0 23 * * mon", "Asia/Tokyo 0 8 * * mon", False),
        ("Asia/Kolkata 0 0 1 1 *", "America/Lima 30 13 31 12 *", True),
        ("Europe/Berlin 0 12 * * *", "Europe/London 0 12 * * *", False),
        ("Europe/Berlin 0 12 * * *", "America/New_York 0 7 * * *", True),  # while only one of them has DST
        ("Europe/Berlin 0 12 * 7 *", "America/New_York 0 7 * * *", False),
        ("Europe/Berlin 15 2 * * *", "Europe/Berlin 45 2 * * *", True),  # when DST starts, as those below
        ("Europe/Berlin 30 2 26 * *", "Europe/Berlin */30 3 * * *", True),  # in 2028
        ("Europe/Berlin 30 2 * * *", "UTC 0 1 * 3 *", True),
        ("America/Nuuk 30 23 * * sat", "America/Nuuk 0 0 * * sun", True),
        ("Australia/Lord_Howe 15 2 * * *", "Australia/Lord_Howe 30 2 * * *", True),
        ("Australia/Lord_Howe 15 2 * * *", "Australia/Lord_Howe 0 3 * * *", False),
        ("Europe/Berlin */30 2 * * *", "Europe/Berlin 0 3 * * *", False),
        ("Europe/Berlin 59 1 * * *", "Europe/Berlin 0 3 * * *", False),
        ("Europe/Berlin 30 2 * * mon", "Europe/Berlin 0 3 * * *", False),
    ],
)
def test_lines_with_different_commands_are_refused_if_they_are_ever_due_together(
    check, one, other, is_refused
):
    for pair in (one, other), (other, one):
        lines = (text.split(" ", 1) for text in pair)
        code, _, err = check(
            "".join(f"CRON_TZ={zone}\n{NAMED}{times} echo {times}{zone}\n" for zone, times in lines)
        )
        assert ((64, True) if is_refused else (0, False)) == (code, "is due at the same time" in err)


def test_work_of_check_grows_with_the_lines_and_not_with_their_pairs_or_variables(check, monkeypatch):
    calls = Counter()

    def counted(owner, name):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: calls.update([name]) or function(*arguments))

    counted(Timetable, "planned_times_around")
    counted(os, "putenv")
    variables = "".join(f"V{number}=1\n" for number in range(1_000))
    assert (
        0 == check(variables + "".join(f"{NAMED}{number} * * * * echo {number}\n" for number in range(50)))[0]
    )
    assert 50 <= calls.total() < 200


@pytest.mark.parametrize(
    ("command", "is_refused"),
    [
        *((one, True) for one in ("work&", "work 2>&1 & # go", "(work &)", "{ work & }", "work & disown")),
        *((one, True) for one in ("work & echo $! > pid", "flock a sh -c 'work &'", "ssh a work &")),
        *((one, False) for one in ("a & b & wait", "helper & work", "a && b", "a & >log b", "echo '&'")),
        *((one, True) for one in ("(work &) >/dev/null 2>&1", "{ work & } 2>> log", "work &> log &")),
        *((one, False) for one in (r"echo \&", "work # &", "ssh a 'work &'", "docker exec a sh -c 'work &'")),
    ],
)
def test_line_that_ends_in_the_background_is_refused(check, command, is_refused):
    code, _, err = check(f"{NAMED}@daily {command}")
    assert (64 * is_refused, is_refused) == (code, "remove the last &" in err)


@pytest.mark.parametrize(
    ("shell", "command", "is_refused"),
    [
        ("dash", "work &> /dev/null", True),
        ("dash", "a && work &>>'my log' 2>&1 # quiet", True),
        ("dash", "bash -c 'work &> log'", False),
        ("dash", "work &> log; wait", False),
        ("bash", "work &> log", False),
    ],
)
def test_dash_runs_work_before_a_redirection_of_bash_in_the_background(
    check, tmp_path, shell, command, is_refused
):
    (tmp_path / shell).touch(0o755)
    (tmp_path / "sh").symlink_to(shell)
    code, _, err = check(f"SHELL={tmp_path}/sh\n{NAMED}@daily {command}")
    assert (64 * is_refused, is_refused) == (code, "write > FILE 2>&1" in err)


def test_run_refuses_such_a_line_with_a_slot(tmp_path, capsys):
    words = ["run", "--hosts", f"sqlite:///{tmp_path}/locks.db", "--slot", "day", "--shell", "/a", "true &"]
    assert (64, True) == (run(words), "remove the last &" in capsys.readouterr().err)

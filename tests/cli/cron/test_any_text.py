"""Any text is read or refused with a line number, and whatever ``--convert`` prints passes ``--check``."""

import random
import re
from collections import Counter

import pytest

from zkcoord.cli.cron.overlaps import PlannedTimes
from zkcoord.recipes._jobs.timetable import timetable_of

TIMES = ["* * * * *", "30 2 * * *", "0 3 * * sun", "*/7\t1-5 L * *", "0 0 29 2 1#5", "@daily", "@WEEKLY"]
COMMANDS = [
    "true",
    "cd /srv && ./manage.py a",
    "a | b > c",
    "root $HOME/x",
    "date +\\%F",
    "'é",
    "lock",
    "a-2",
    "a",
]
OTHERS = [
    "",
    "# note",
    "# Job: prose",
    "#0 1 * * * off",
    "# job: /cron/a",
    "# job: /b --attempts 2",
    "A = 'b c'",
]
OTHERS += ["CRON_TZ=Europe/Berlin", "CRON_TZ=", "SHELL=sh", "PATH=/bin", "HOME=/", "ZKCOORD_RUN_GRACE=1"]
NOISE = [*" \t\r\n\v\f\x1a\x1c\x85\xa0\u2028\ufeff\u200b\udcff#%\\'\"=*/,-;@$(){}`~:?0159LW²٣İ", "9" * 5_000]
NOISE += [
    "root ",
    "@reboot ",
    " --",
    "# job:",
    "export ",
    "CRON_TZ=",
    "zkcoord run /cron/zkcoord-run",
    "env ",
    "flock ",
]


def any_text(chance):
    lines = [
        f"{chance.choice(TIMES)} {chance.choice(COMMANDS)}"
        if chance.random() < 0.5
        else chance.choice(OTHERS)
        for _ in range(chance.randint(1, 8))
    ]
    text = chance.choice(["\n", "\r\n", "\r"]).join(lines)
    for _ in range(chance.choice([0, 1, 1, 2, 10])):
        at = chance.randint(0, len(text))
        text = text[:at] + chance.choice(NOISE) + text[at + chance.choice([0, 0, 1, 5]) :]
    return text


def assert_read_or_refused(text, code, out, err):
    assert code in (0, 64), (text, err)
    assert bool(out) == (code == 0), text
    refusals = [line for line in err.split("\n")[:-1] if ": warning: " not in line]
    assert bool(refusals) == (code == 64), (text, err)
    for refusal in refusals:
        number = re.match(r"zkcoord: crontab, line (\d+): ", refusal)
        assert (
            1 <= int(number[1]) <= 1 + len(re.findall("[\r\n]", text)) if number else "has no job" in refusal
        ), (
            text,
            err,
        )


def visible_lines(text):
    return [line for line in re.split("[\r\n]", re.sub("[\ufeff\u200b\x1a]", "", text)) if line]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_any_text_is_read_or_refused_and_converts_to_a_valid_file(check, convert, seed):
    chance, codes = random.Random(seed), Counter()
    for _ in range(100):
        text = any_text(chance)
        assert_read_or_refused(text, *check(text))
        code, out, err = convert(text)
        assert_read_or_refused(text, code, out, err)
        codes[code] += 1
        if code == 0:
            assert 0 == check(out)[0], text
            assert out == convert(out)[1], text
            printed = iter(visible_lines(out))
            assert all(line in printed for line in visible_lines(text)), text
    assert min(codes[0], codes[64]) > 15


@pytest.mark.slow
def test_overlap_of_two_lines_is_that_of_their_planned_times(virtual):
    chance, zones = random.Random(0), ["UTC", "Asia/Kolkata", "Pacific/Kiritimati", "Pacific/Pago_Pago"]
    fields = [["0", "30"], ["0", "5,10", "*/6", "13"], ["1", "L", "*/15"], ["*/3", "2", "12"], ["*", "*/5"]]
    tables = [timetable_of(f"CRON_TZ={' '.join(map(chance.choice, [zones, *fields]))}") for _ in range(40)]
    planned = {}
    for table in tables:
        moment, planned[table] = virtual.wall() - 2 * 86_400, set()
        while (moment := table.planned_times_around(moment)[1]) < virtual.wall() + 1_400 * 86_400:
            planned[table].add(moment)
    shared = [(one, other) for one in tables for other in tables if planned[one] & planned[other]]
    found = [
        (one, other) for one in tables for other in tables if PlannedTimes(one).overlaps(PlannedTimes(other))
    ]
    assert any(one.zone != other.zone for one, other in shared)
    assert set(shared) <= set(found)
    for one, other in set(found) - set(shared):  # These meet in a later year.
        moment = virtual.wall() - 5 * 86_400
        while other.planned_times_around(moment := one.planned_times_around(moment)[1])[0] != moment:
            assert moment < virtual.wall() + 28 * 366 * 86_400

"""What `zkcoord run` says: the names of commands, and whom it waits for. Which signals it passes on."""

import errno
import os
import signal
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from tests.support.samples.members import HOLDER
from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.connect import ZkStoreClient
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.common.signals import SignalWaiter
from zkcoord.cli.common.waiting import holder_line
from zkcoord.cli.run.labels import label_of
from zkcoord.cli.run.loop import CommandRun, LockHolder, LockOptions
from zkcoord.errors import ConnectionLostError


@pytest.mark.parametrize(
    ("line", "label"),
    [
        ("/usr/local/bin/make-report --all", "make-report"),
        ("python3 /srv/report.py --password x", "report.py"),
        ("/usr/bin/env -i LANG=C TOKEN=s3cret python3.12 -u -W error report.py", "report.py"),
        ("python -X dev -m jobs.report today", "jobs.report"),
        ("bash -e nightly.sh", "nightly.sh"),
        ("sh -c secret", "sh"),
        ("nice -n 10 ionice -c3 timeout -k 5 1h perl -w tidy.pl", "tidy.pl"),
        ("sudo -u app -- php artisan", "artisan"),
        ("sudo --user app backup", "backup"),
        ("sudo --user=app --preserve-env backup", "backup"),
        ("sudo -Eu app backup", "backup"),
        ("sudo -ubackup report", "report"),
        ("timeout --sig KILL --foreground 5 backup", "backup"),
        ("env", "env"),
        ("python3", "python3"),
        ("python3 -I report.py --password s3cret", "report.py"),
        ("python3 -Im jobs.report s3cret", "jobs.report"),
        ("python3 - s3cret", "python3"),
        ("bash -euo pipefail nightly.sh s3cret", "nightly.sh"),
        ("bash -r nightly.sh s3cret", "nightly.sh"),
        ("bash -s s3cret", "bash"),
        ("perl -E s3cret", "perl"),
        ("node -p s3cret", "node"),
        ("node --eval s3cret", "node"),
        ("node --max-old-space-size=4096 job.js s3cret", "job.js"),
        ("php --run s3cret", "php"),
        ("php -d memory_limit=1G job.php", "job.php"),
        ("env -S TOKEN=s3cret", "env"),
        ("env app.token=s3cret make", "make"),
    ],
)
def test_label_names_the_script_and_no_argument(line, label):
    assert label == label_of(line.split())


def test_label_of_a_line_for_the_shell():
    assert "pg_dump" == label_of(["PGPASSWORD=s3cret pg_dump db | gzip > dump.gz"], is_shell=True)
    assert "make" == label_of(["(TOKEN=s3cret make)"], is_shell=True)
    assert "make" == label_of(["cd /a;TOKEN=s3cret make"], is_shell=True)
    assert "make" == label_of(["TOKEN=`cat s3cret` make"], is_shell=True)
    assert "sh" == label_of(["echo 'unbalanced"], is_shell=True)
    assert 60 == len(label_of(["x" * 100]))


def test_holder_is_named_with_place_and_time():
    since = datetime(2026, 12, 1, 3, tzinfo=UTC)
    holder = replace(HOLDER, label="report.py", held_since=since)

    line = "waiting for /a: held by report.py on node-1, process 123, since 2026-12-01 03:00:00Z"
    assert line == holder_line("/a", (holder, replace(holder, holds=False)))
    assert f"{line} (and 1 more)" == holder_line("/a", (holder, holder))
    assert None is holder_line("/a", (replace(holder, holds=False),))


@pytest.mark.parametrize("command", [["true"], ["echo", "hi"]])
def test_path_that_an_option_has_taken_is_said_to_be_missing(capsys, command):
    assert exit_codes.USAGE == run(["run", "--slot", "/jobs/report", "--", *command])
    assert "there is no PATH before the dashes" in capsys.readouterr().err


@pytest.mark.skipif(not hasattr(os, "fork"), reason="the command needs POSIX")
def test_machine_without_a_process_left_is_not_taken_for_a_busy_lock(capsys, monkeypatch):
    def refuse(*_):
        raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    monkeypatch.setattr("zkcoord.cli.run.command.SupervisorLink", refuse)

    assert exit_codes.INTERNAL == run(["run", "--wait", "0", "/a", "--", "true"])
    assert os.strerror(errno.EAGAIN) in capsys.readouterr().err


def test_signal_that_comes_twice_at_once_does_not_kill(monkeypatch):
    """``timeout`` sends it to its child, and then to the whole group."""
    now, sent = [100.0], []
    monkeypatch.setattr("zkcoord._runtime.clock.now", lambda: now[0])
    holding = LockHolder(LockOptions("/a"), None, None, 1.0)
    command = CommandRun(holding, SimpleNamespace(send=lambda **message: sent.append(message["number"])), [])

    for moment in (100.0, 100.01, 103.0):
        now[0] = moment
        command._forward(signal.SIGTERM)

    assert [signal.SIGTERM, signal.SIGTERM, signal.SIGKILL] == sent


@pytest.mark.parametrize(("wait", "longest"), [(None, 10), (0, 3), (0.1, 3), (5, 5), (60, 10)])
def test_wait_limits_the_time_to_connect_too(monkeypatch, wait, longest):
    def refuse(coordinator, timeout):
        asked.append(timeout)
        raise ConnectionLostError("")

    asked = []
    monkeypatch.setattr("zkcoord.cli.common.connect.connect", refuse)
    with (
        closing(ZkStoreClient(CliSettings(hosts="127.0.0.1:1"), 10)) as access,
        pytest.raises(ConnectionLostError),
    ):
        LockHolder(LockOptions("/a", wait=wait, quiet=True), access, SignalWaiter(), 10).held().__enter__()

    assert [longest] == asked


@pytest.mark.parametrize(
    ("line", "label"),
    [
        ("cd /srv/shop && ./manage.py clearsessions", "manage.py"),
        ("cd /srv || exit 1; . ./env; export TOKEN=secret && python3 report.py", "report.py"),
        ("set -o pipefail; pg_dump shop | gzip", "pg_dump"),
        ("export DAY=$(date); report", "report"),
        ("DAY=$(date +%F) && backup $DAY", "backup"),
        ("DAY=`date`; TO=/a; backup", "backup"),
        ("cd /srv;", "cd"),
    ],
)
def test_label_of_a_line_is_not_what_prepares_the_shell(line, label):
    assert label == label_of([line], is_shell=True)

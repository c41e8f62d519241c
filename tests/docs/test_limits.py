"""The manual's table of limits has the numbers of the code."""

import re
from pathlib import Path

from zkcoord._core.paths import MAX_PATH_BYTES
from zkcoord._lock.outer_runs import MAX_NAMES_LENGTH
from zkcoord._lock.spec import _MAX_TEXT_LENGTH
from zkcoord._runtime import settings
from zkcoord._runtime.checks import MAX_DATA_BYTES
from zkcoord._stores.zookeeper.kazoo.client import _MAX_LOGIN_BYTES
from zkcoord._stores.zookeeper.locks.grant import _MAX_NOTE_LENGTH
from zkcoord._stores.zookeeper.session.budget import DEFAULT_LIMIT
from zkcoord.cli.cron import crontab
from zkcoord.cli.exporter.command import _IDLE_TIMEOUT_S
from zkcoord.cli.run.output import MAX_BYTES_IN_MEMORY, MAX_HELD_BYTES
from zkcoord.recipes._jobs.slot_names import MAX_SCHEDULES, MAX_SLOT_LENGTH


def test_limits_are_those_of_the_code():
    page = (Path(__file__).parents[2] / "docs/reference/configuration.md").read_text("utf-8")
    rows = re.findall(r"(?m)^\| (\w+)[^|]*\| ([\d,]+) ", page.partition("## Limits")[2])

    assert {name: int(number.replace(",", "")) for name, number in rows} == {
        "label": _MAX_TEXT_LENGTH,
        "note": _MAX_NOTE_LENGTH,
        "slot": MAX_SLOT_LENGTH,
        "path": MAX_PATH_BYTES,
        "item": MAX_DATA_BYTES,
        "session": DEFAULT_LIMIT,
        "schedules": MAX_SCHEDULES,
        "crontab": crontab.MAX_FILE_BYTES / 2**20,
        "duration": settings.MAX_DURATION_S / 86_400 / 365.25,
        "all": MAX_NAMES_LENGTH,
        "servers": settings._MAX_SERVERS,
        "file": settings.MAX_FILE_BYTES / 2**20,
        "ACL": _MAX_LOGIN_BYTES,
        "output": MAX_HELD_BYTES / 2**20,
        "memory": MAX_BYTES_IN_MEMORY / 2**20,
        "silence": _IDLE_TIMEOUT_S,
    }

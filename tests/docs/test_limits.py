"""The manual's table of limits has the numbers of the code."""

import re
from pathlib import Path

from zkcoord._core.paths import MAX_PATH_BYTES
from zkcoord._lock.spec import _MAX_TEXT
from zkcoord._runtime.checks import MOST_BYTES
from zkcoord._stores.zookeeper.locks.grant import _LONGEST_NOTE
from zkcoord._stores.zookeeper.session.budget import DEFAULT_LIMIT
from zkcoord.recipes._jobs.slot_names import LONGEST_SLOT


def test_limits_are_those_of_the_code():
    page = (Path(__file__).parents[2] / "docs/reference/configuration.md").read_text("utf-8")
    rows = re.findall(r"(?m)^\| (\w+)[^|]*\| ([\d,]+) ", page.partition("## Limits")[2])

    assert {name: int(number.replace(",", "")) for name, number in rows} == {
        "label": _MAX_TEXT,
        "note": _LONGEST_NOTE,
        "slot": LONGEST_SLOT,
        "path": MAX_PATH_BYTES,
        "item": MOST_BYTES,
        "session": DEFAULT_LIMIT,
    }

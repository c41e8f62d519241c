"""Which directories are deserted, without any server."""

from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from zkcoord.cli.commands.gc import GarbageCandidate, GarbageSelector, candidates_view

HOUR_MS = 3_600_000
NOW_MS = 1_800_000_000_000


@dataclass
class Stat:
    czxid: int = 10
    mzxid: int = 10
    pzxid: int = 12
    ctime: int = NOW_MS - 2 * HOUR_MS
    mtime: int = NOW_MS - 2 * HOUR_MS
    version: int = 0
    cversion: int = 2
    ephemeralOwner: int = 0
    dataLength: int = 0
    numChildren: int = 0


def swept(*stats, seen=(), older_than_s=3600.0, now_ms=NOW_MS):
    sweep = GarbageSelector(now_ms, older_than_s)
    for stat in seen:
        sweep.record_times(stat)
    for number, stat in enumerate(stats):
        sweep.consider(f"/locks/{number}", stat)
    return [parent.path for parent in sweep.select_deletable()], dict(sweep.kept)


def test_an_old_empty_directory_that_had_children_is_deserted():
    assert (["/locks/0"], {}) == swept(Stat())


@pytest.mark.parametrize(
    ("stat", "kept"),
    [
        (Stat(numChildren=1), {}),
        (Stat(ephemeralOwner=5, cversion=0), {}),
        (Stat(dataLength=1), {"with data": 1}),
        (Stat(cversion=0), {"that never had a child": 1}),
        (Stat(ctime=NOW_MS - HOUR_MS // 2), {"too young": 1}),
        (Stat(ctime=NOW_MS + HOUR_MS), {"too young": 1}),
    ],
)
def test_all_others_are_kept(stat, kept):
    # The server's time moves on with what is seen, so the youngest is never old.
    assert ([], kept) == swept(stat, now_ms=NOW_MS)


def test_used_behind_what_is_young_is_used_lately():
    young = Stat(czxid=100, mzxid=100, ctime=NOW_MS - HOUR_MS // 2, mtime=NOW_MS - HOUR_MS // 2)
    old = Stat(czxid=90, mzxid=90, ctime=NOW_MS - HOUR_MS - 1500, mtime=NOW_MS - HOUR_MS - 1500)

    assert (["/locks/0"], {"used lately": 1}) == swept(Stat(pzxid=99), Stat(pzxid=101), seen=[young, old])
    # Written lately counts as well as made lately.
    written = Stat(czxid=1, mzxid=50, mtime=NOW_MS - 1000)
    assert ([], {"used lately": 1}) == swept(Stat(pzxid=51), seen=[written])


def test_without_an_age_whatever_is_empty_goes():
    stats = [Stat(ctime=NOW_MS, mtime=NOW_MS, czxid=5, mzxid=5, pzxid=7), Stat()]

    assert (["/locks/0", "/locks/1"], {}) == swept(*stats, older_than_s=0.0)


def test_time_is_that_of_the_servers_as_far_as_it_was_seen():
    """Where no znode may be made to ask, the youngest that is seen tells the time: rather too early than too late."""
    youngest = Stat(ctime=NOW_MS - 90 * 60_000, mtime=NOW_MS - 90 * 60_000)

    assert ([], {"too young": 1}) == swept(Stat(), seen=[youngest], now_ms=0)
    assert (["/locks/0"], {}) == swept(Stat(), seen=[youngest], now_ms=NOW_MS)


def test_outcomes_are_shown():
    parent = GarbageCandidate("/locks/\x1b", 0, 1, NOW_MS - 2 * HOUR_MS)

    view = candidates_view([(parent, "deleted")], "/locks", datetime.fromtimestamp(NOW_MS / 1000, UTC))
    (entry,) = view.rows

    assert ["deleted", "/locks/\\x1b", "2h00m"] == view.plain_fields(entry)[:3]
    assert {"outcome": "deleted", "path": "/locks/\x1b", "created": "2027-01-15T06:00:00Z"} == entry.data

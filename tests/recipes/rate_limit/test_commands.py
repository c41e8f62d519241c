"""A rate limit on the command line."""

import asyncio
import json
import os
import socket

import pytest

from tests.recipes.rate_limit.conftest import records
from tests.recipes.reservation.conftest import names, on
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Lock
from zkcoord._core.paths import parent
from zkcoord._lock.reserved import LINE
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import places_for
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.reservations import rows_of
from zkcoord.recipes import AsyncRateLimit, RateLimit, RateLimitError, Reservation
from zkcoord.recipes._reservation.places import new_start

pytestmark = on("zookeeper", "redis", "sqlite")

HERE = f"{socket.gethostname()[:64]}:{os.getpid()}"


@pytest.fixture
def full(store, path):
    limit = RateLimit(path, 12, per=3600)
    for _ in range(12):
        limit.acquire(timeout=PATIENCE_S)
    return limit


def why(zkcoord, path, *words):
    code, out, said = zkcoord("why", path, *words)
    assert exit_codes.OK == code
    assert "unreserve" not in out + said
    assert len((out + said).splitlines()) < 15
    return " ".join((out + said).split())


@pytest.mark.parametrize("words", [[], ["--output", "table"]], ids=["plain", "table"])
def test_why_sums_up_the_window(full, path, zkcoord, words):
    async def beside_a_waiter():
        waiter = asyncio.create_task(AsyncRateLimit(path, 12, per=3600).acquire())
        await asyncio.to_thread(
            wait_until, lambda: "12 of 12 starts, with 1 waiting" in why(zkcoord, path, *words)
        )
        waiter.cancel()

    said = why(zkcoord, path, *words)
    assert (
        f"has used 12 of 12 starts, with 0 waiting. Most are from {HERE} (12). The oldest ends in 3," in said
    )
    asyncio.run(beside_a_waiter())


def test_why_names_a_waiter_that_does_not_start(store, path, zkcoord):
    with Lock(path + LINE, label=new_start()):
        said = why(zkcoord, path)

    assert "This rate limit has used 0 of its starts, with 1 waiting." in said
    assert f"pid {os.getpid()} has died, the next goes on" in said


def test_listings_name_the_process_and_advise_no_unreserve(full, path, zkcoord):
    starts = json.loads(zkcoord("holders", path, "--json")[1])
    assert [HERE] * 12 == [one["label"].partition(" start-")[0] for one in starts]
    assert 12 == zkcoord("locks", parent(path), "--reserved")[1].count(HERE)

    code, _, said = zkcoord("break", path, "--token", str(starts[0]["token"]), "--yes")
    assert (exit_codes.FAILED, 12) == (code, len(records(path)))
    assert said.endswith("a start of a rate limit ends by itself\n")
    # The alert for a place that is held too long goes by this, and advises `unreserve`.
    (row,) = rows_of(places_for(None, path).survey("show", Deadline(None)), ())
    assert (12, None) == (row.holders, row.held_since)


def test_unreserve_all_frees_no_start(full, path, zkcoord):
    beside = Reservation(f"{parent(path)}/task")
    beside.acquire("purged", ttl=600, timeout=PATIENCE_S)

    code, out, _ = zkcoord("unreserve", "--all", parent(path), "--yes", "--json")
    assert (exit_codes.OK, ["purged"]) == (code, [one["holder"] for one in json.loads(out)])
    assert exit_codes.OK == zkcoord("unreserve", "--all", path, "--yes")[0]
    assert (12, False) == (len(records(path)), full.try_acquire())


def test_a_pause_is_named(full, path, zkcoord):
    assert exit_codes.OK == zkcoord("pause", path, "--for", "2h")[0]

    assert "zkcoord resume" in why(zkcoord, path)
    with pytest.raises(RateLimitError) as raised:
        full.acquire(timeout=0)
    assert "a pause by" in raised.value.__notes__[0]
    assert 3600 < raised.value.retry_after <= 7200


def test_gc_removes_expired_starts(store, path, zkcoord):
    RateLimit(path, 2, per=600).acquire(timeout=PATIENCE_S)
    living = records(path)
    RateLimit(path, 2, per=0.01).acquire(timeout=PATIENCE_S)
    wait_until(lambda: len(names(Reservation(path))) == 1)
    assert 2 == len(records(path))

    assert exit_codes.OK == zkcoord("gc", parent(path), "--delete")[0]
    assert living == records(path)

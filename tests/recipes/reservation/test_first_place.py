"""The first place of a path in one request, as `UniqueTask` takes it."""

from unittest.mock import patch

import pytest

from tests.recipes.reservation.conftest import names, on, take
from tests.support.servers.databases import Redis
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Lock, QueueConflictError
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import reservation_store_for
from zkcoord.recipes import Reservation, once
from zkcoord.recipes._reservation import acquire
from zkcoord.recipes._reservation.places import encode_place
from zkcoord.recipes._reservation.records import ReservationRecords

where_it_works = on("redis", "memory")


def add_first(path, holder="a", client=None, ttl=600):
    found, added = ReservationRecords(client, path).add_first_place(holder, ttl, PATIENCE_S)
    return [one.holder for one in found], added


def test_a_store_adds_an_ordinary_place_or_only_reads(store, path, request):
    key, holder = Reservation(path), 'a,"token":0 \\ é'
    earlier = take(key, "earlier")
    key.release("earlier")

    found, added = add_first(path, holder)

    if request.node.callspec.params["store"] in ("redis", "memory", "sentinel"):
        assert encode_place(path, 600_000, holder, added.token, 1) == added.stored.data
        assert ([holder], added.token) == (found, take(key, holder))
    else:
        assert ([], None) == (found, added)
    token = take(key, holder)
    assert (([holder], None), None) == (add_first(path, "b"), key.try_acquire("b", ttl=600))
    assert key.release(holder)
    assert earlier < token < take(key, "later")


@where_it_works
def test_nothing_is_added_while_a_caller_has_the_line(store, path):
    with Lock(f"{path}/%line", timeout=PATIENCE_S):
        assert ([], None) == add_first(path)


@where_it_works
def test_nothing_is_added_in_a_pause(store, path):
    pause = f"{path}/%pause-1"
    reservation_store_for(None, path).put(
        pause, None, encode_place(pause, 600_000, "anna", 0, 0), Deadline(PATIENCE_S)
    )

    assert (["anna"], None) == add_first(path)


@where_it_works
def test_nothing_is_added_at_the_path_of_a_lock_or_a_job(store, path):
    with Lock(path, timeout=PATIENCE_S):
        assert ([], None) == add_first(path)
    once(path, slot="first", timeout=PATIENCE_S)(lambda: None)()

    assert ([], None) == add_first(path)
    with pytest.raises(QueueConflictError):
        take(Reservation(path), "a")


@where_it_works
def test_a_renewal_by_a_stale_place_reads_again(store, path):
    _, added = add_first(path)
    Reservation(path).renew("a", ttl=60)

    assert ReservationRecords(None, path).renew("a", 5, PATIENCE_S, if_ttl_ms=600_000, seen=added) is None
    assert 5 < Reservation(path).holders()[0].remaining


@pytest.mark.system
def test_on_redis_it_sweeps_and_a_full_server_or_a_reader_still_finds_the_holder():
    with Redis() as server, server.client() as admin:
        url = f"redis://127.0.0.1:{server.port}"
        add_first("/abandoned", client=url, ttl=0.001)
        wait_until(lambda: not names(Reservation("/abandoned", client=url)))
        with patch.object(acquire._random, "randrange", return_value=0):
            wait_until(
                lambda: add_first(f"/more/{admin.incr('n')}", client=url) and not admin.keys("*places:/ab*")
            )
        add_first("/a", client=url)
        admin.execute_command(*"ACL SETUSER own on >pw +@all ~zkcoord:places:*".split())
        assert (["a"], None) == add_first("/a", "b", url.replace("//", "//own:pw@"))

        admin.config_set("maxmemory", 1)
        assert [(["a"], None), ([], None)] == [add_first(path, "b", url) for path in ("/a", "/b")]

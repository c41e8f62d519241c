"""What a call costs beside many other places."""

import asyncio
from unittest.mock import patch

import pytest

from tests.recipes.reservation.conftest import on, take
from tests.support.faults.trips import TripProxy
from tests.support.servers.zookeeper import first_address
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import reservation_store_for
from zkcoord._stores.choose_async import reservation_store_for_async
from zkcoord._stores.zookeeper.monitoring import requests
from zkcoord.recipes import AsyncReservation, Reservation
from zkcoord.znodes import Record


def test_places_are_read_in_batches(zookeeper, root, monkeypatch):
    monkeypatch.setattr(requests, "MAX_SMALL_READS", 20)
    names = [f"order-{number}" for number in range(50)]
    with (
        TripProxy(*first_address(zookeeper.hosts)) as proxy,
        Coordinator(proxy.hosts, session_timeout=30) as client,
    ):
        client.connect(timeout=PATIENCE_S)
        places = Reservation(f"{root}/orders", places=50, client=client)
        assert all(places.try_acquire(name, ttl=None) for name in names)
        assert places.try_acquire("late", ttl=None) is None
        assert names == [one.holder for one in places.holders()]

        with proxy.counting(0) as cost:
            assert places.release(names[-1])

    assert 3 == cost.operations.count(requests.MultiRead.type)
    assert len(cost.operations) < 15


def test_a_record_is_decoded_once_until_it_changes(store, path):
    places = Reservation(path, places=20)
    with patch.object(Record, "decode", autospec=True, side_effect=Record.decode) as decode:
        assert all(take(places, f"order-{number}") for number in range(10))
        assert 10 == len(places.holders())
    assert 10 == decode.call_count

    take(Reservation(path, places=10), "order-0")

    assert places.try_acquire("late", ttl=600) is None


@on("zookeeper", "redis", "postgres")
@pytest.mark.parametrize(("before", "ttl"), [(60, 600), (None, 600), (60, None), (None, None)])
def test_a_crowd_of_renewals_makes_a_few_writes_each(store, path, before, ttl):
    async def crowd():
        key, kind = AsyncReservation(path), type(reservation_store_for_async(None, path))
        with patch.object(kind, "put", autospec=True, side_effect=kind.put) as put:
            answers = await asyncio.gather(*(key.renew("a", ttl=ttl, timeout=PATIENCE_S) for _ in range(40)))
        return answers, put.call_count

    take(Reservation(path), "a", before)
    answers, writes = asyncio.run(crowd())

    assert [True] * 40 == answers
    assert writes <= 4 * 40
    (place,) = Reservation(path).holders()
    assert place.remaining is None if ttl is None else place.remaining > 500


@on("memory")
@pytest.mark.parametrize("now_ms", [0, 2**60], ids=["unknown", "later"])
def test_a_renewal_accepts_no_write_that_may_be_older_than_the_call(store, path, now_ms):
    key, kind = Reservation(path), type(reservation_store_for(None, path))
    take(key, "a")
    key.renew("a", ttl=600)
    found = reservation_store_for(None, path).read_records("renew", Deadline(None))
    stale = found._replace(now_ms=min(now_ms, found.now_ms + 5000))
    with (
        patch.object(kind, "read_records", return_value=stale),
        patch.object(kind, "put", side_effect=[False, True]) as put,
    ):
        assert key.renew("a", ttl=600)
    assert 2 == put.call_count

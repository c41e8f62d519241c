"""What a call costs beside many other places."""

from unittest.mock import patch

from tests.recipes.reservation.conftest import take
from tests.support.faults.trips import TripProxy
from tests.support.servers.zookeeper import first_address
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator
from zkcoord._stores.zookeeper.monitoring import requests
from zkcoord.recipes import Reservation
from zkcoord.znodes import Record


def test_places_are_read_in_batches(zookeeper, root, monkeypatch):
    monkeypatch.setattr(requests, "SMALL_DATA", 20)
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

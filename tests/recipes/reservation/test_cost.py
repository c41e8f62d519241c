"""What a call sends to ZooKeeper beside many other places."""

from tests.support.faults.trips import TripProxy
from tests.support.servers.zookeeper import first_address
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator
from zkcoord._stores.zookeeper.monitoring import requests
from zkcoord.recipes import Reservation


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

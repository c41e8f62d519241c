"""On ZooKeeper, a repeated read guesses which records there are. The guess saves requests, and changes no result."""

import asyncio

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from tests.recipes.reservation.conftest import on, take
from tests.support.faults.trips import TripProxy
from tests.support.servers.zookeeper import first_address
from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError, Coordinator
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import reservation_store_for
from zkcoord._stores.zookeeper.locks import expected_records
from zkcoord.recipes import AsyncReservation, Reservation

pytestmark = on("zookeeper", "real")


@pytest.fixture(autouse=True)
def table(monkeypatch):
    table = {}
    monkeypatch.setattr(expected_records, "_record_paths", table)
    return table


@pytest.fixture
def proxy(store):
    with TripProxy(*first_address(store)) as proxy:
        yield proxy


@pytest.fixture
def client(proxy):
    with Coordinator(proxy.hosts, session_timeout=30) as client:
        client.connect(timeout=PATIENCE_S)
        yield client


@pytest.fixture
def places(client, path):
    """A reservation in which "a" has a place, and has renewed it."""
    places = Reservation(path, places=20, client=client)
    take(places, "a")
    assert places.renew("a", ttl=600)
    return places


def read(client, path, purpose="renew"):
    return reservation_store_for(client, path).read_records(purpose, Deadline(PATIENCE_S))


def test_a_repeated_renewal_needs_one_sync_with_threads_and_tasks(places, proxy, client, path):
    places.holders()
    with proxy.counting(0) as with_threads:
        assert places.renew("a", ttl=600)
    with proxy.counting(0) as with_tasks:
        assert asyncio.run(AsyncReservation(path, client=client).renew("a", ttl=600))

    # The sync, the listing, the reads, the probe and the write.
    assert 5 == len(with_threads.operations) == len(with_tasks.operations)


@pytest.mark.parametrize("change", ["none", "renewed", "added", "replaced", "emptied", "deleted"])
def test_a_read_sees_what_has_changed_since_the_guess(places, client, path, table, change):
    guess = table[path]
    if change == "renewed":
        places.renew("a", ttl=900)
    if change in ("added", "replaced"):
        take(places, "b")
    if change in ("replaced", "emptied"):
        places.release("a")
    if change == "deleted":
        client.client.delete(path, recursive=True)
    before = read(client, path, "show")
    table[path] = guess

    snapshot = read(client, path)

    assert before.records == snapshot.records
    assert before.now_ms <= snapshot.now_ms <= read(client, path, "show").now_ms
    assert sorted(snapshot.records) == table.get(path, [])
    assert not client.client.exists(f"{path}/%now")


def test_an_expected_place_that_has_expired_is_not_renewed(places, client, path, table):
    (record_path,) = table[path]
    data, _ = client.client.get(record_path)
    stat = client.client.set(record_path, data.replace(b'"ttl_ms":600000', b'"ttl_ms":1'))
    while read(client, path).now_ms <= stat.mtime:
        continue

    assert not places.renew("a", ttl=600)


def test_a_probe_that_conflicts_gives_no_time(places, client, path):
    records = read(client, path).records
    client.client.create(f"{path}/%now")

    assert (records, 0) == read(client, path)


def test_a_probe_that_is_denied_raises_as_without_a_guess(places, client, path, table):
    client.client.set_acls(path, [make_acl("world", "anyone", read=True, admin=True)])
    try:
        with pytest.raises(ConfigError) as with_guess:
            places.renew("a", ttl=600)
        table.clear()
        with pytest.raises(ConfigError) as without_guess:
            places.renew("a", ttl=600)
    finally:
        client.client.set_acls(path, OPEN_ACL_UNSAFE)

    assert str(without_guess.value) == str(with_guess.value)


def test_a_place_that_has_lost_its_ttl_is_renewed_without_a_probe(places, proxy):
    places.renew("a", ttl=None)
    places.renew("a", ttl=None)  # its read is the first that finds no ttl

    with proxy.counting(0) as cost:
        assert all(places.renew("a", ttl=None) for _ in range(5))

    assert 5 == cost.writes


def test_a_release_drops_the_guess(places, path, table):
    assert [path] == list(table)

    places.release("a")

    assert {} == table


def test_more_than_eight_records_are_not_remembered(places, path, table):
    for number in range(7):
        take(places, f"order-{number}")
    places.renew("a", ttl=600)
    assert 8 == len(table[path])

    take(places, "ninth")

    assert places.renew("a", ttl=600)
    assert {} == table


def test_the_table_has_at_most_ten_thousand_paths(places, client, path, table):
    (record,) = read(client, path).records.values()
    sizes = set()

    for number in range(10_100):
        for _ in range(2):
            expected_records.remember(f"/{number}", {f"/{number}/record": record})
            sizes.add(len(table))

    assert 10_000 == max(sizes)
    assert path not in table
    assert places.renew("a", ttl=600)

"""The round trips of single reads and writes of records."""

import pytest

from tests.stores.every_store.test_batches import through
from tests.support.waiting import PATIENCE_S
from zkcoord import QueueConflictError
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import store_for
from zkcoord.recipes import LeaderElection, once

pytestmark = pytest.mark.system


def trips(proxy, call):
    """Return the fewest of some calls: the first connects and prepares."""
    counts = []
    for _ in range(8):
        before = proxy.counts().packets
        call()
        counts.append(proxy.counts().packets - before)
    return min(counts)


@pytest.mark.parametrize("store", ["redis", "postgres", "mariadb"])
def test_an_election_without_a_value_reads_its_record_once(hosts_of, store, path):
    proxy, far = through(hosts_of(store), 0.001)
    once(f"{path}/job", slot="first", client=hosts_of(store), timeout=PATIENCE_S)(lambda: None)()
    with proxy, LeaderElection(f"{path}/election", client=hosts_of(store)).lead(timeout=PATIENCE_S):
        assert 2 == trips(proxy, LeaderElection(f"{path}/election", client=far).leader)
        with pytest.raises(QueueConflictError):
            LeaderElection(f"{path}/job", client=far).leader()


@pytest.mark.parametrize("store", ["redis", "postgres", "mariadb", "sqlite", "cluster"])
def test_a_locks_own_record_counts_before_that_of_a_job_at_its_path(hosts_of, store, path):
    own, limit = store_for(hosts_of(store), path), Deadline(PATIENCE_S)
    assert store_for(hosts_of(store), f"{path}/lock").put(path, None, b"job", limit)
    assert own.put(path, None, b"own", limit)

    assert [b"own"] == [one.data for one in own.read([path], limit)]


@pytest.mark.parametrize("store", ["postgres", "mariadb"])
def test_a_write_that_has_succeeded_is_not_read_again(hosts_of, store, path):
    def read_and_write():
        assert records.put(name, records.read([name], limit)[0], b"new", limit)

    proxy, far = through(hosts_of(store), 0.001)
    records, name, limit = store_for(far, path), f"{path}/a", Deadline(PATIENCE_S)
    with proxy:
        assert records.put(name, None, b"first", limit)
        (first,) = records.read([name], limit)

        assert 2 == trips(proxy, read_and_write)
        assert [False, False] == [records.put(name, seen, b"late", limit) for seen in (None, first)]

"""A multi-lock does not use the clients of its lock objects, so it refuses those that lead to another place."""

import pickle
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from kazoo.client import KazooClient

import zkcoord
from tests.support.faults.sessions import members
from tests.support.waiting import PATIENCE_S
from zkcoord import AsyncZkLock, AsyncZkMultiLock, ConfigError, Coordinator, ZkLock, ZkMultiLock
from zkcoord._stores.zookeeper.coordinator.default import redirected

pytestmark = pytest.mark.servers("embedded")


def refused(what):
    return (
        pytest.raises(ConfigError, match=f"have {what}.*give all the same client=") if what else nullcontext()
    )


@pytest.mark.parametrize("prefix", ["Zk", "AsyncZk"])
@pytest.mark.parametrize(
    ("other", "expected"),
    [
        ("a.invalid,b.invalid/bank", "another chroot"),
        ("a.invalid,b.invalid", "another chroot"),
        ("c.invalid/shop", "other servers"),
        ("a.invalid:2182/shop", "other servers"),
        ("a.invalid,b.invalid/shop", None),
        ("B.invalid:2181,a.invalid:2181/shop/", None),
        ("b.invalid/shop", None),
    ],
)
def test_only_other_servers_or_another_chroot_are_refused(prefix, other, expected):
    lock, shared, multi = (getattr(zkcoord, prefix + kind) for kind in ("Lock", "ReadWriteLock", "MultiLock"))
    with Coordinator("a.invalid,b.invalid/shop") as own, Coordinator(other) as its, refused(expected):
        multi(["/a", lock("/b"), lock("/c", client=own), shared("/d", client=its).read], client=own)


def test_the_default_client_takes_no_other_lock(run, hosts, zk, path):
    with redirected(hosts), Coordinator(f"{hosts}/shop") as shop:
        multi = ZkMultiLock([ZkLock(path, client=shop)], timeout=PATIENCE_S)
        for one in (multi, multi, pickle.loads(pickle.dumps(multi))):
            with refused("another chroot"):
                one.acquire()
        with refused("another chroot"):
            run(AsyncZkMultiLock([AsyncZkLock(path, client=shop)]).acquire())

    assert zk.exists(path) is None


def test_a_default_that_is_set_after_the_lock_was_made_gives_no_false_alarm(hosts, zk, path):
    multi = ZkMultiLock([ZkLock(path, client=zk)], timeout=PATIENCE_S)
    with redirected(hosts), multi:
        assert 1 == len(members(zk, path))


def test_mocks_are_not_compared(coordinator):
    mock = Mock(spec=Coordinator, client=Mock(spec=KazooClient))

    assert ("/a",) == ZkMultiLock([ZkLock("/a", client=Mock(spec=Coordinator))], client=coordinator).paths
    assert ("/a",) == ZkMultiLock([ZkLock("/a", client=coordinator)], client=mock).paths

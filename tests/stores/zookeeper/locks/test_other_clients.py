"""A multi-lock ignores the clients of its lock objects, and says so once if they lead to another place."""

import pickle
from unittest.mock import Mock

import pytest
from kazoo.client import KazooClient

import zkcoord
from tests.support.faults.sessions import members
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator, ZkLock, ZkMultiLock
from zkcoord._runtime.callbacks import wait_logged
from zkcoord._stores.zookeeper.coordinator.default import redirected

pytestmark = pytest.mark.servers("embedded")


@pytest.fixture
def warnings(caplog, monkeypatch):
    def count():
        wait_logged(PATIENCE_S)
        return sum("a multi-lock takes all paths" in message for message in caplog.messages)

    monkeypatch.setattr("zkcoord._runtime.settings._said", set())
    return count


@pytest.mark.parametrize("prefix", ["Zk", "AsyncZk"])
@pytest.mark.parametrize(
    ("other", "expected"),
    [
        ("a.invalid,b.invalid/bank", 1),
        ("a.invalid,b.invalid", 1),
        ("c.invalid/shop", 1),
        ("a.invalid:2182/shop", 1),
        ("a.invalid,b.invalid/shop", 0),
        ("B.invalid:2181,a.invalid:2181/shop/", 0),
        ("b.invalid/shop", 0),
    ],
)
def test_only_other_servers_or_another_chroot_are_reported(warnings, prefix, other, expected):
    lock, shared, multi = (getattr(zkcoord, prefix + kind) for kind in ("Lock", "ReadWriteLock", "MultiLock"))
    with Coordinator("a.invalid,b.invalid/shop") as own, Coordinator(other) as its:
        for _ in range(2):
            multi(["/a", lock("/b"), lock("/c", client=own), shared("/d", client=its).read], client=own)

    assert expected == warnings()


def test_the_default_client_still_takes_the_lock(warnings, hosts, zk, path):
    with redirected(hosts), Coordinator(f"{hosts}/shop") as shop:
        multi = ZkMultiLock([ZkLock(path, client=shop)], timeout=PATIENCE_S)
        with pickle.loads(pickle.dumps(multi)):
            assert 1 == len(members(zk, path))

    assert 1 == warnings()


def test_a_default_that_is_set_after_the_lock_was_made_gives_no_false_alarm(warnings, hosts, zk, path):
    multi = ZkMultiLock([ZkLock(path, client=zk)], timeout=PATIENCE_S)
    with redirected(hosts), multi:
        assert 0 == warnings()


def test_another_name_of_the_server_does_not_use_up_the_warning_of_a_chroot(warnings):
    for other in "alias.invalid", "a.invalid/shop":
        with Coordinator("a.invalid") as own, Coordinator(other) as its:
            ZkMultiLock([ZkLock("/a", client=its)], client=own)

    assert 2 == warnings()


def test_mocks_are_not_compared(warnings, coordinator):
    ZkMultiLock([ZkLock("/a", client=Mock(spec=Coordinator))], client=coordinator)
    ZkMultiLock(
        [ZkLock("/a", client=coordinator)], client=Mock(spec=Coordinator, client=Mock(spec=KazooClient))
    )

    assert 0 == warnings()

"""`zkcoord resize`."""

import pytest

from zkcoord import ZkLock, ZkSemaphore
from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes

pytestmark = pytest.mark.servers("embedded")


def test_each_deployment_sets_the_limit(hosts, coordinator, path, capsys):
    for limit in (2, 4):
        assert exit_codes.OK == run(["resize", path, str(limit), "--hosts", hosts])
        assert f"{path}: {limit} permits\n" == capsys.readouterr().out
        assert limit == ZkSemaphore(path, permits=None, client=coordinator).available()


@pytest.mark.parametrize("permits", ["0", "1.5", "many", str(2**31)])
def test_a_wrong_number_creates_nothing(hosts, zk, path, permits):
    assert exit_codes.USAGE == run(["resize", path, permits, "--hosts", hosts])
    assert zk.exists(path) is None


def test_a_lock_does_not_become_a_semaphore(hosts, coordinator, path, capsys):
    with ZkLock(path, client=coordinator):
        assert exit_codes.USAGE == run(["resize", path, "2", "--hosts", hosts])
    assert "choose another path" in capsys.readouterr().err

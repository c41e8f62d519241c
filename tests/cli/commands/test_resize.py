"""`zkcoord resize`."""

import pytest

from zkcoord import SqlSemaphore, ZkLock, ZkSemaphore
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


def test_first_deployment_creates_the_sqlite_file(tmp_path):
    url = f"sqlite:///{tmp_path}/locks.db"

    assert exit_codes.USAGE == run(["resize", "/pool", "--remove", "--hosts", url])
    assert [] == list(tmp_path.iterdir())

    assert exit_codes.OK == run(["resize", "/pool", "2", "--hosts", url])
    assert 2 == SqlSemaphore("/pool", permits=None, client=url).available()

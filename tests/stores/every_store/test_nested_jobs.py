"""A job may lie above other jobs, whichever comes first. On ZooKeeper, it takes over no other directory."""

import json
from itertools import permutations

import pytest

from zkcoord import ConfigError, Coordinator, QueueConflictError, ZkLock
from zkcoord.recipes import Counter, RunOnce

on_zookeeper = pytest.mark.parametrize("anywhere", ["zookeeper"], indirect=True)


def runs(path):
    return RunOnce(path).run(id, slot="1").ran


@pytest.mark.parametrize("order", [*permutations(["", "/db", "/files/eu/photos"])], ids=str)
def test_jobs_are_nested_in_any_order(anywhere, path, zkcoord, order):
    paths = [path + below for below in order]

    assert [True] * 3 + [False] * 3 == [runs(one) for one in paths * 2]
    listed = json.loads(zkcoord("jobs", path.removesuffix("/job"), "--json")[1])
    assert sorted(paths) == sorted(job["path"] for job in listed)


def test_job_lies_above_what_a_forgotten_one_has_left(anywhere, path, zkcoord):
    assert runs(f"{path}/eu/db")
    assert 0 == zkcoord("forget", "--yes", f"{path}/eu/db")[0]
    assert runs(path)


@on_zookeeper
@pytest.mark.parametrize("below", ["", "/eu/other"])
@pytest.mark.parametrize("what", ["lock", "counter", "data"])
def test_job_does_not_take_the_directory_of_anything_else(anywhere, path, below, what):
    client = Coordinator.of().client
    lock = ZkLock(path + below).acquire() if what == "lock" else None
    assert runs(f"{path}/db")
    if what == "counter":
        Counter(f"{path}{below}/n").add()
    elif what == "data":
        client.create(f"{path}{below}/settings", b"a=1", makepath=True)

    with pytest.raises(QueueConflictError):
        runs(path)

    assert b"" == client.get(path)[0]
    if lock:
        lock.release()


@pytest.mark.parametrize("below", ["/lock/db", "/lock-cleanup", "/slot-machine", "/slot-1/db", "/eu/lock"])
@pytest.mark.parametrize("way", [1, -1])
def test_job_may_resemble_a_part_of_the_one_above(anywhere, path, below, way):
    assert [True, True, False, False] == [runs(one) for one in [path, path + below][::way] * 2]


@on_zookeeper
@pytest.mark.parametrize("below", ["/lock", "/slot-1"])
@pytest.mark.parametrize("way", [1, -1])
def test_job_is_never_the_lock_or_a_slot_of_another(anywhere, path, below, way):
    first, second = [path, path + below][::way]
    assert runs(first)

    with pytest.raises(ConfigError):
        runs(second)

    assert not runs(first)
    assert RunOnce(first).run(id, slot="2").ran


@on_zookeeper
@pytest.mark.parametrize("way", [1, -1])
def test_job_without_slots_is_not_the_lock_of_another(anywhere, path, way):
    first, second = [path, f"{path}/lock"][::way]
    assert RunOnce(first).run(id).ran
    with pytest.raises(ConfigError):
        RunOnce(second).run(id)
    assert RunOnce(first).run(id).ran

"""How often a refused shard is tried again, and logged."""

import asyncio
from collections import defaultdict
from contextlib import ExitStack

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord._runtime.retries import RetryPolicy
from zkcoord.recipes import AsyncPartitioner, Partitioner, partitioner, partitioner_async
from zkcoord.znodes import Record

pytestmark = [pytest.mark.servers("embedded"), pytest.mark.slow]

FRONTS = pytest.mark.parametrize("kind", [Partitioner, AsyncPartitioner])
NO_CREATE = [make_acl("world", "anyone", read=True, delete=True, admin=True)]


@pytest.fixture
def pauses(monkeypatch):
    """The pauses that each refused shard has chosen. It waits only a hundredth of each."""
    chosen = defaultdict(list)

    class Hurried(RetryPolicy):
        def lengthen_pause(self, loops=1):
            self.pause_s *= 100
            super().lengthen_pause(loops)
            chosen[self].append(round(self.pause_s, 3))
            self.pause_s /= 100

    for module in (partitioner, partitioner_async):
        monkeypatch.setattr(module, "RetryPolicy", Hurried)
    return lambda: [list(one) for one in list(chosen.values())]


@pytest.fixture
def start(coordinator, zk, path):
    """Start a member whose first `refused` shards allow no candidates."""
    with ExitStack() as stack:

        def start(kind, shards, refused, function=lambda shard: shard.lost.wait()):
            zk.create(path, Record(path, "partitioner").encode(shards=shards), makepath=True)
            for number in range(refused):
                zk.create(f"{path}/shard-{number:05d}", acl=NO_CREATE)
            member = kind(path, shards, client=coordinator)
            call = (member.run, function) if kind is Partitioner else (asyncio.run, member.run(function))
            stack.callback(in_thread(*call).result, PATIENCE_S)
            stack.callback(member.stop)
            return member

        yield start


def logged(caplog):
    return [one for one in caplog.records if "partitioner.refused" in one.getMessage()]


@FRONTS
@pytest.mark.parametrize(("shards", "refused", "longest_s"), [(4, 4, 2), (24, 2, 2), (24, 24, 3)])
def test_only_many_refused_shards_pause_longer_than_a_leader(
    start, pauses, caplog, kind, shards, refused, longest_s
):
    start(kind, shards, refused)
    wait_until(lambda: [[longest_s] * 3] * refused == [one[-3:] for one in pauses()])

    assert list(range(refused)) == sorted(one.zkcoord_fields["shard"] for one in logged(caplog))
    assert {("ERROR", "path", "shard", "error")} == {
        (one.levelname, *one.zkcoord_fields) for one in logged(caplog)
    }


@FRONTS
def test_a_refusal_after_a_term_is_logged_and_retried_as_a_new_one(start, pauses, zk, path, caplog, kind):
    member, shard = start(kind, 1, 1), f"{path}/shard-00000"
    wait_until(lambda: any(2 in one for one in pauses()))
    zk.set_acls(shard, OPEN_ACL_UNSAFE)
    wait_until(member.owned)

    zk.set_acls(shard, NO_CREATE)
    zk.delete(f"{shard}/{zk.get_children(shard)[0]}")

    wait_until(lambda: 2 == len(logged(caplog)))
    assert 2 == pauses()[0].count(0.1)


def test_a_wrong_function_does_not_flood_the_log(start, pauses, caplog):
    start(Partitioner, 1, 0, lambda shard: asyncio.sleep(0))
    wait_until(lambda: any(len(one) >= 6 for one in pauses()))

    assert ([0.1, 0.2, 0.4, 0.8, 1.6, 3.2], 1) == (pauses()[0][:6], len(logged(caplog)))


def test_no_number_of_shards_pauses_for_more_than_30_seconds():
    retries = RetryPolicy(partitioner.log, "partitioner", "/p")
    for _ in range(20):
        retries.lengthen_pause(partitioner.MAX_SHARDS)

    assert 30 == retries.pause_s

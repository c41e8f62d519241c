"""The calls of each recipe, one at a time, for a server that is far away."""

from contextlib import suppress
from functools import partial

import pytest

from tests.support.waiting import PATIENCE_S
from zkcoord import ZkLock, ZkMultiLock, ZkReadWriteLock, ZkSemaphore, recipes
from zkcoord._runtime.clock import now
from zkcoord.recipes._jobs.jobs import Job

#: Longer than the second that zkcoord gives a server to answer one try.
ROUND_TRIP_S = 1.1


def lead(path, client, timeout):
    with recipes.LeaderElection(path, client=client).lead(timeout=timeout) as term:
        yield
        term.proclaim("here", timeout=timeout)
        yield


def observe(path, client, timeout):
    if timeout is None:  # it has none
        election = recipes.LeaderElection(path, client=client)
        with election.lead():
            assert next(election.observe())
    yield


def share_shards(path, client, timeout):
    partitioner = recipes.Partitioner(path, 1, client=client)
    if timeout is None:
        partitioner.run(lambda shard: partitioner.stop(), timeout=None)
    elif timeout < 5 * ROUND_TRIP_S:  # too short to join, after which it has no limit
        partitioner.run(pytest.fail, timeout=timeout)
    yield


def work(path, client, timeout):
    queue = recipes.WorkQueue(path, client=client)
    yield queue.put(b"work", timeout=timeout)
    item = queue.claim(timeout=timeout)
    yield
    yield item.ack(timeout=timeout)
    yield queue.size(timeout=timeout)
    yield queue.close(timeout=timeout)


def claim(path, client, timeout):
    recipes.WorkQueue(path, client=client).put(b"work", timeout=None)
    yield "prepared"
    yield recipes.WorkQueue(path, client=client).claim(timeout=timeout)


def number(path, client, timeout):
    worker = recipes.WorkerId(path, count=2, client=client, timeout=timeout).acquire()
    yield
    worker.release()


def meet(path, client, timeout):
    barrier = recipes.DoubleBarrier(path, 1, client=client)
    yield barrier.enter(timeout=timeout)
    yield barrier.leave(timeout=timeout)


def shut(path, client, timeout):
    barrier = recipes.Barrier(path, client=client)
    for call in (barrier.shut, barrier.is_shut, barrier.open, barrier.wait):
        yield call(timeout=timeout)


def count(path, client, timeout):
    yield recipes.Counter(path, client=client).add(timeout=timeout)
    yield recipes.OrderNumbers(f"{path}-orders", client=client).next(timeout=timeout)


def update(path, client, timeout):
    yield recipes.update(path, lambda _: b"1", client=client, timeout=timeout)
    yield recipes.update_many([path], lambda _: {path: b"2"}, client=client, timeout=timeout)


def join(path, client, timeout):
    group = recipes.Group(path, client=client)
    for call in (group.join, partial(group.update, "new"), group.members, group.leave):
        yield call(timeout=timeout)


def register(path, client, timeout):
    registry = recipes.ServiceRegistry(path, client=client)
    yield registry.register(recipes.ServiceInstance("a"), timeout=timeout)
    yield registry.pick("a", timeout=timeout)
    yield registry.close(timeout=timeout)


def follow(path, client, timeout):
    with recipes.ConfigWatch(path, client=client, children=True) as watch:
        yield watch.get(timeout=timeout)


def run_once(path, client, timeout):
    yield recipes.RunOnce(path, client=client, timeout=timeout, busy="wait").run(bool, slot="a")


def run_once_or_skip(path, client, timeout):
    yield recipes.RunOnce(path, client=client, timeout=timeout, busy="skip").run(bool, slot="a")


def take_over(path, client, timeout):
    yield recipes.RunOnce(path, client=client, timeout=timeout, busy="take over").run(bool)


def once(path, client, timeout):
    yield recipes.once(path, slot="a", client=client, timeout=timeout)(bool)()


def forget(path, client, timeout):
    if timeout is None:  # the command's time is for each answer
        job = Job(path, client)
        job.ensure_record(timeout=None)
        job.forget(PATIENCE_S)
    yield


def locks(path, client, timeout):
    for lock in (
        ZkLock(f"{path}/plain", client=client),
        ZkReadWriteLock(f"{path}/both", client=client).write,
        ZkSemaphore(f"{path}/pool", permits=3, client=client),
        ZkMultiLock([f"{path}/a", f"{path}/b"], client=client),
    ):
        grant = lock.acquire(timeout=timeout)
        yield
        grant.release()
        yield "prepared"


#: Each yields after every call with a timeout. With it, the seconds by which timeouts.md lets a call be late.
PLAYS = {
    **dict.fromkeys((lead, observe, share_shards, shut, count, update, join, register, follow, locks), 0),
    forget: 0,
    claim: 1,
    work: 2,  # the release at the end
    number: 1 + 2 * ROUND_TRIP_S,
    meet: 3,
    **dict.fromkeys(
        (run_once, run_once_or_skip, take_over, once), 2 + 4 * ROUND_TRIP_S
    ),  # the record, the release
}


def longest_call_s(play, path, client, timeout):
    longest_s, began = 0.0, now()
    with suppress(*() if timeout is None else (TimeoutError,)):
        for step in play(path, client, timeout):
            longest_s, began = longest_s if step == "prepared" else max(longest_s, now() - began), now()
        return longest_s
    return max(longest_s, now() - began)

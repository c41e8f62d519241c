"""Semaphores and read/write locks in virtual time: hosts that die or pause, lost answers, and what waiting costs."""

from collections import Counter
from contextlib import suppress

import pytest

from tests.support.virtual_time.faulty_store import FaultyStore, MemoryReadWriteLock, MemorySemaphore
from tests.support.virtual_time.virtual import VirtualTime
from zkcoord import ConnectionLostError, GrantLostError, NotHeldError, Status
from zkcoord._stores.leases.backend import NEW_WAITER_ENTRY

LEASE_S = 10.0

# Hosts end with the test, and need not release what they hold.
pytestmark = pytest.mark.filterwarnings("ignore:.*dropped without release:ResourceWarning")


@pytest.fixture
def pool(memory):
    """Makes a semaphore of the calling thread's host."""
    return lambda permits=1, **options: MemorySemaphore(
        "/a", permits=permits, client=memory.url_of(), **options
    )


@pytest.fixture
def elsewhere(virtual, pool):
    """Starts an acquire on a new host, and lets it reach the store; gives the host, and the call."""

    def acquire(*arguments, **options):
        host = virtual.new_host()
        call = host.run(lambda: pool(*arguments, **options).acquire())
        virtual.sleep(0.1)
        return host, call

    return acquire


def test_permit_outlasts_its_lease_and_the_waiter_is_woken(virtual, pool, elsewhere):
    with pool() as grant:
        _, following = elsewhere()
        virtual.sleep(5.03 * LEASE_S)
        grant.check()
        assert not following.done()
    later = following.result(0.01)
    virtual.sleep(3 * LEASE_S)
    assert Status.HELD is later.status


def test_many_holders_of_one_process_are_renewed_together(virtual, memory, pool):
    grants = [pool(50).acquire() for _ in range(50)]
    memory.steps.clear()
    virtual.sleep(LEASE_S)
    assert {Status.HELD} == {grant.status for grant in grants}
    assert memory.steps.total() < 25


def test_only_the_dead_holders_permit_comes_back(virtual, pool, elsewhere):
    with pool(2) as living:
        dead, _ = elsewhere(2)
        (_, first), (_, second) = elsewhere(2), elsewhere(2)
        dead.kill()
        virtual.sleep(LEASE_S - 1)
        assert not first.done()
        assert first.result(1.0)
        virtual.sleep(2 * LEASE_S)
        assert (Status.HELD, False) == (living.status, second.done())


def test_dead_waiter_holds_up_others_briefly_whatever_its_lease(pool, elsewhere):
    with pool():
        dead, _ = elsewhere(lease=600.0)
        _, following = elsewhere()
        dead.kill()
    assert following.result(NEW_WAITER_ENTRY.ttl_s + 1.0)


def test_waiter_with_a_short_lease_keeps_its_place(virtual, pool, elsewhere):
    with pool():
        (_, first), (_, second) = elsewhere(lease=0.5), elsewhere()
        virtual.sleep(LEASE_S)
    assert (True, False) == (bool(first.result(0.01)), second.done())


def test_waiter_whose_call_is_lost_finds_out_by_itself(virtual, memory, pool, elsewhere):
    with pool():
        _, following = elsewhere()
        memory.listeners.clear()
    assert following.result(1.0)


@pytest.mark.parametrize("fault", ["cut", "lose_all"])
def test_holder_knows_of_its_loss_in_time(virtual, memory, pool, elsewhere, fault):
    grant = pool().acquire()
    if fault == "cut":
        virtual.host.cut(3 * LEASE_S)
        assert elsewhere()[1].result(LEASE_S + 1)
    else:
        memory.lose_all()
        virtual.sleep(LEASE_S / 3 + 0.1)
    assert Status.LOST is grant.status


def test_downgrade_of_a_writer_that_is_gone_is_no_grant(memory):
    lock = MemoryReadWriteLock("/a", client=memory.url)
    writer = lock.write.acquire()
    memory.lose_all()
    with pytest.raises(GrantLostError):
        lock.read.acquire()
    assert Status.LOST is writer.status


def test_limit_of_resize_stays_without_members_but_not_for_ever(virtual, memory, pool):
    pool(None).resize(2)
    for days, is_kept in ((399, True), (399, True), (401, False)):
        pool(None).acquire(permits=2).release()
        virtual.sleep(days * 86_400)
        assert is_kept == bool(memory.lock_state("/a").holder)


@pytest.mark.slow
def test_a_grant_costs_as_many_requests_with_many_contenders_and_nobody_starves():
    def run(permits):
        with VirtualTime() as time:
            store, grants = FaultyStore(time), Counter()
            end = time.now + 2.5

            def work(name):
                lock = MemorySemaphore("/a", permits=permits, client=store.url_of())
                while time.now < end:
                    with lock:
                        grants[name] += 1
                        time.sleep(0.5)

            for call in [time.new_host().run(work, name) for name in range(2 * permits)]:
                call.result()
        assert max(grants.values()) - min(grants.values()) <= 1
        return (store.steps.total() - store.steps["connect"]) / grants.total()

    assert run(12) <= 1.2 * run(2)


@pytest.mark.slow
@pytest.mark.parametrize("virtual", [{"seed": seed} for seed in range(4)], indirect=True)
@pytest.mark.parametrize("kind", ["permits", "read/write"])
def test_random_kills_pauses_and_lost_answers_never_make_too_many_holders(virtual, memory, kind):
    random, end, lease_s = virtual.random, virtual.now + 30.0, 1.5
    held, tokens, wrong, calls = {}, [], [], {}

    def note(grant, weight, is_writer=False):
        """A grant counts for as long as its holder would trust it. A writer's own reader has its token."""
        held[grant] = weight
        tokens.extend([grant.token] * is_writer)
        inside = {}
        for one, taken in held.items():
            if one._hold.remaining():
                inside[one.token] = max(taken, inside.get(one.token, 0))
        if sum(inside.values()) > (3 if kind == "permits" else 100):
            wrong.append(inside)

    def work():
        options = {"client": memory.url_of(), "lease": lease_s}
        pool, sides = MemorySemaphore("/a", permits=3, **options), MemoryReadWriteLock("/a", **options)
        while virtual.now < end:
            timeout, weight = random.choice([0, 0.3, 10]), random.choice([1, 1, 2, 3])
            with suppress(GrantLostError, ConnectionLostError):
                if kind == "permits":
                    grant = pool.try_acquire(timeout=timeout, permits=weight)
                else:
                    weight = 1 if weight == 1 else 100
                    grant = (sides.read if weight == 1 else sides.write).try_acquire(timeout=timeout)
                if grant is not None:
                    with grant:
                        note(grant, weight, weight == 100 and bool(grant.remaining()))
                        virtual.sleep(random.choice([0.01, 0.1, 0.7]))
                        if kind != "permits" and (other := switch(sides, weight)):
                            with other:
                                if weight == 1:
                                    held[grant] = 0  # an upgrade: the owner counts as a writer
                                note(other, 101 - weight)
                                virtual.sleep(0.05)
            virtual.sleep(0.02)

    def switch(sides, weight):
        with suppress(NotHeldError):
            return sides.read.try_acquire() if weight == 100 else sides.try_upgrade()

    def start():
        host = virtual.new_host()
        calls[host] = host.run(work)

    def fault(_):
        chance = random.random()
        if chance < 0.002 and virtual.now < end:
            virtual.host.pause(random.uniform(0, 3 * lease_s))
        elif chance < 0.04 and virtual.now < end:
            raise ConnectionResetError

    memory.before = memory.after = fault
    for _ in range(5):
        start()
    while virtual.now < end:
        virtual.sleep(random.uniform(0, 4))
        host = random.choice(list(calls))
        if random.random() < 0.5:
            host.kill()
            del calls[host]
            start()
        else:
            random.choice([host.pause, host.cut])(random.uniform(0, 2 * lease_s))
    for call in calls.values():
        call.result(60.0)
    assert ([], sorted(set(tokens))) == (wrong, tokens)
    assert len(held) > 10
    virtual.sleep(NEW_WAITER_ENTRY.ttl_s + 4 * lease_s)
    assert None is memory.lock_state("/a").holder

"""What leases promise over time, whatever the store: renewal, loss, outages, and hosts that pause or die."""

import asyncio
from collections import Counter
from itertools import pairwise

import pytest

from tests.support.virtual_time.faulty_store import EXCLUSIVE_KINDS, memory_lock
from tests.support.virtual_time.memory_wire import add_wires, lock_on_the_loop
from tests.support.waiting import in_thread
from zkcoord import AcquireTimeoutError, ConnectionLostError, GrantLostError, Status
from zkcoord._stores.leases.backend import HEAD_WAITER_GRACE_S, NEW_WAITER_ENTRY

LEASE_S = 10.0

# Hosts end with the test, and need not release what they hold.
pytestmark = pytest.mark.filterwarnings("ignore:.*dropped without release:ResourceWarning")


#: The requests by which each kind of lock is taken, renewed and released.
TAKES, RENEWALS, RELEASES = ("take", "join"), ("renew", "swap"), ("drop", "close")


ON_THE_LOOP = "plain, on the loop"


@pytest.fixture(params=[*EXCLUSIVE_KINDS, ON_THE_LOOP])
def variant(request):
    return request.param


@pytest.fixture
def kind(variant):
    return "plain" if variant == ON_THE_LOOP else variant


@pytest.fixture
def lock(memory, variant, kind, monkeypatch):
    """Makes a lock of the calling thread's host: a plain one, a semaphore with one permit, or a write lock."""

    def make(path="/a", **options):
        options = {"client": memory.url_of(), "lease": LEASE_S, **options}
        if variant == ON_THE_LOOP and "is_async" not in options:
            return lock_on_the_loop(memory, path, **options)
        return memory_lock(kind, path, **options)

    if variant == ON_THE_LOOP:
        add_wires(monkeypatch)
    return make


@pytest.fixture
def elsewhere(virtual, lock):
    """Starts an acquire on a new host; gives the host, and the call that returns the grant."""

    def acquire(*arguments, **options):
        host = virtual.new_host()
        return host, host.run(lambda: lock(*arguments, **options).acquire())

    return acquire


@pytest.mark.slow
def test_living_holder_keeps_the_lock_for_many_leases(virtual, memory, lock, elsewhere):
    with lock() as grant:
        here, renewals = virtual.host, Counter()
        memory.before = lambda step: step in RENEWALS and virtual.host is here and renewals.update([step])
        _, following = elsewhere()
        virtual.sleep(20 * LEASE_S)
        grant.check()
        assert not following.done()
    assert 60 <= renewals.total() <= 75  # after each third of the lease
    assert following.result(0.05).token > grant.token


def test_blocked_event_loop_keeps_its_lock(virtual, lock):
    async def main():
        async with lock(is_async=True) as grant:
            virtual.sleep(3 * LEASE_S)
            return grant.status

    assert Status.HELD is asyncio.run(main())


@pytest.mark.parametrize("fault", ["cut", "down"])
def test_short_outage_costs_nothing(virtual, memory, lock, fault):
    with lock() as grant:
        virtual.sleep(3.0)
        (virtual.host.cut if fault == "cut" else memory.go_down)(3.0)
        virtual.sleep(2 * LEASE_S)
        assert Status.HELD is grant.status


def test_connection_that_falls_silent_is_given_up(virtual, memory, lock):
    with lock() as grant:
        silent = list(memory.connections)
        memory.desert()
        virtual.sleep(2 * LEASE_S)
        grant.check()
        assert [True] == [connection.is_broken for connection in silent]


def test_release_during_an_outage_is_made_up_for(virtual, memory, lock, elsewhere):
    grant = lock(lease=300.0).acquire()
    memory.go_down(20.0)
    grant.release()
    assert elsewhere()[1].result(25.0).token > grant.token


@pytest.mark.parametrize("latency_s", [0.001, 0.9])
@pytest.mark.parametrize("after_s", [0.0, 6.0])
def test_holder_that_is_cut_off_is_told_before_the_next_one_starts(
    virtual, memory, elsewhere, latency_s, after_s
):
    """The lease counts from when its request was sent, not from the answer."""
    memory.after = lambda kind: virtual.sleep(latency_s) if kind in (*TAKES, *RENEWALS) else None
    host, call = elsewhere()
    grant = call.result()
    virtual.sleep(after_s)
    host.cut(3600.0)
    assert grant.lost.wait(LEASE_S)
    assert memory.lock_states["/a"].holder.expires_at - virtual.now > 0.1
    assert ("deadline", False) == (grant.loss_reason, grant.release())
    assert elsewhere()[1].result(LEASE_S).token > grant.token


def test_paused_holder_finds_the_lock_lost_at_its_first_look(virtual, lock, elsewhere):
    def work():
        grant = lock().acquire()
        virtual.host.pause(2 * LEASE_S)
        with pytest.raises(GrantLostError):
            grant.check()
        return grant.release()

    paused = virtual.new_host().run(work)
    virtual.sleep(1.0)
    following = elsewhere()[1].result(LEASE_S)
    assert paused.result() is False
    virtual.sleep(LEASE_S)
    following.check()


def test_dead_holder_blocks_for_one_lease(virtual, lock, elsewhere):
    host, call = elsewhere()
    call.result()
    host.kill()
    began = virtual.now
    with lock():
        assert LEASE_S == pytest.approx(virtual.now - began, abs=0.1)


def test_dead_waiter_blocks_for_one_turn(virtual, lock, elsewhere, kind):
    with lock():
        host, _ = elsewhere()
        virtual.sleep(1.0)
        _, following = elsewhere()
        virtual.sleep(1.0)
        host.kill()
    assert (
        following.result((HEAD_WAITER_GRACE_S if kind == "plain" else NEW_WAITER_ENTRY.ttl_s) + 0.2).status
        is Status.HELD
    )


@pytest.mark.slow
def test_waiters_keep_their_order_however_long_they_wait(virtual, lock):
    order = []

    def turn(number):
        with lock():
            order.append(number)

    with lock():
        turns = []
        for number in range(5):
            turns.append(virtual.new_host().run(turn, number))
            virtual.sleep(7.0)
    for one in turns:
        one.result(0.1)
    assert [0, 1, 2, 3, 4] == order


@pytest.mark.parametrize("others", [0, 2], ids=["alone", "in a batch"])
def test_deleted_lock_is_noticed_and_does_not_come_back(virtual, memory, lock, others):
    """Eviction, a flushed cache, a failover that forgot it, or a clock that made it expire."""
    grant, kept = lock().acquire(), [lock(f"/{number}").acquire() for number in range(others)]
    del memory.lock_states["/a"]
    assert grant.lost.wait(LEASE_S / 3 + 0.2)
    assert "deleted" == grant.loss_reason
    virtual.sleep(2 * LEASE_S)
    assert () == lock().queue()
    assert all(one.release() for one in kept)


def test_grant_that_arrives_when_its_lease_is_nearly_over_is_asked_for_again(virtual, memory, lock):
    pauses = [1.7]
    memory.after = lambda kind: virtual.sleep(pauses.pop()) if kind in TAKES and pauses else None
    with lock(lease=2.0) as grant:
        assert grant.remaining() > 1.0


@pytest.mark.parametrize("step", [TAKES, RENEWALS, RELEASES], ids=["take", "renew", "drop"])
@pytest.mark.parametrize("hook", ["before", "after"], ids=["not applied", "answer lost"])
def test_step_that_breaks_is_made_up_for(virtual, memory, lock, elsewhere, step, hook):
    broken = []

    def fail(kind):
        if kind in step and len(broken) < 3:
            broken.append(kind)
            raise ConnectionResetError("cut")

    setattr(memory, hook, fail)
    with lock(lease=60.0) as grant:
        virtual.sleep(100.0)
        grant.check()
    assert elsewhere()[1].result(5.0).release()
    assert broken


def test_given_up_acquire_whose_answer_was_lost_leaves_nothing(virtual, memory, lock, elsewhere):
    def mute(kind):
        if kind in TAKES and virtual.host is here:
            raise ConnectionResetError("cut")

    here, memory.after = virtual.host, mute
    with pytest.raises(ConnectionLostError) as caught:
        lock(lease=300.0).acquire(timeout=0.1)
    assert caught.value.maybe_applied
    assert elsewhere()[1].result(1.0).release()


@pytest.mark.parametrize("is_silent", [False, True])
def test_timeout_is_kept_exactly(virtual, lock, elsewhere, is_silent):
    elsewhere()[1].result()
    virtual.host.cut(3600.0 * is_silent)
    began = virtual.now
    with pytest.raises(ConnectionLostError if is_silent else AcquireTimeoutError):
        lock().acquire(timeout=7.0)
    assert 7.0 == pytest.approx(virtual.now - began, abs=0.02)


@pytest.mark.parametrize("round_trip_s", [0.11, 0.45, 0.9])
def test_tries_work_at_a_distance(virtual, memory, lock, round_trip_s):
    memory.latency_s = round_trip_s / 2
    lock().queue()  # connects
    for _ in range(3):
        with lock().acquire(timeout=0):
            assert None is in_thread(lock().try_acquire).result()


@pytest.mark.parametrize("round_trip_s", [0.6, 1.9])
def test_lock_is_taken_kept_and_handed_on_at_a_distance(virtual, memory, lock, elsewhere, round_trip_s):
    memory.latency_s = round_trip_s / 2
    with lock(lease=30.0).acquire(timeout=20.0) as grant:
        _, following = elsewhere(lease=30.0)
        virtual.sleep(60.0)
        grant.check()
    assert following.result(20.0).token > grant.token


def test_longest_hold_ends_a_lease_that_could_be_renewed(virtual, lock, elsewhere):
    grant, began = lock(max_hold=25.0).acquire(), virtual.now
    elsewhere()[1].result(60.0)
    assert 25.0 == pytest.approx(virtual.now - began, abs=0.2)
    assert Status.LOST is grant.status


def test_stepped_clock_changes_nothing(virtual, lock):
    with lock() as grant:
        for virtual.host.ahead_s in (86_400.0, -86_400.0):
            virtual.sleep(2 * LEASE_S)
            grant.check()


@pytest.mark.slow
@pytest.mark.parametrize("virtual", [{"seed": seed} for seed in range(3)], indirect=True, ids=str)
def test_no_two_are_told_held_while_hosts_pause_and_lose_the_store(virtual, memory, lock):
    draw, looks = virtual.random, []

    def work():
        while True:
            grant = lock(lease=2.0).acquire()
            for _ in range(draw.randrange(1, 20)):
                if grant.status is Status.HELD:
                    looks.append(grant.token)
                virtual.sleep(0.2)
            grant.release()

    hosts = [virtual.new_host() for _ in range(3)]
    calls = [host.run(work) for host in hosts]
    for _ in range(30):
        host = draw.choice(hosts)
        draw.choice([host.pause, host.cut, memory.go_down])(draw.uniform(0.0, 4.0))
        virtual.sleep(draw.uniform(0.0, 5.0))
    assert not any(call.done() for call in calls)
    assert all(earlier <= later for earlier, later in pairwise(looks))
    assert len(set(looks)) > 10


def test_locks_of_different_ages_soon_share_one_renewal(virtual, memory):
    grants = []
    for number in range(6):
        grants.append(memory_lock("plain", f"/{number}", client=memory.url, lease=10).acquire())
        virtual.sleep(0.55)
    virtual.sleep(10)
    before = memory.steps["renew"]

    virtual.sleep(30)

    assert 9 <= memory.steps["renew"] - before <= 11
    assert all(grant.release() for grant in grants)

"""The waiters of a semaphore wake each other: what that costs, and what happens if one does not."""

from random import Random

import pytest

from tests.support.faults.proxy import Op
from tests.support.faults.trips import READS
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ZkSemaphore, znodes
from zkcoord._stores.zookeeper.rules import semaphore_watches

pytestmark = [pytest.mark.servers("embedded", "real"), pytest.mark.fronts("threads", "asyncio")]


@pytest.fixture(autouse=True)
def look_every(monkeypatch):
    """No lookout looks, unless the test says so."""

    def change(seconds):
        monkeypatch.setattr(semaphore_watches, "STALLED_CHECK_S", seconds)

    change(1000)
    return change


@pytest.fixture
def kept():
    """Clients, each with its grants or acquires, which end when it is closed."""
    pairs = []
    yield pairs
    for client, _ in pairs:
        client.close()


@pytest.fixture
def join(path, kept):
    """Begins an acquire, and returns its future once it waits."""

    def begin(client):
        session = client.session()
        before = set(session.state.acquires)
        call = in_thread(ZkSemaphore(path, permits=None, client=client).acquire)
        kept.append((client, call))
        wait_until(
            lambda: any(one.queue_requests.watch_callbacks for one in set(session.state.acquires) - before)
        )
        wait_until(lambda: session.oldest_sent() is None)
        return call

    return begin


@pytest.fixture
def fill(path, coordinator, kept):
    def take(permits):
        grants = [ZkSemaphore(path, permits=permits, client=coordinator).acquire() for _ in range(permits)]
        kept.append((coordinator, grants))
        return grants

    return take


@pytest.mark.parametrize("permits", [5, 50])
def test_a_grant_costs_the_same_with_any_limit(make_coordinator, proxy, permits, fill, join):
    client, random, grants = make_coordinator(proxy.hosts), Random(1), 12
    held = fill(permits)
    waiting = [join(client) for _ in range(permits)]
    proxy.reset_counts()

    for _ in range(grants):
        held.pop(random.randrange(permits)).release()
        held.append(waiting.pop(0).result(PATIENCE_S))
        waiting.append(join(client))

    assert not any(one.done() for one in waiting)
    assert sum(proxy.requests[read] for read in READS) <= 12 * grants
    assert grants == proxy.requests[Op.SET_DATA]
    assert proxy.notifications <= 5 * grants


def test_a_waiter_of_an_earlier_release_delays_nobody(coordinator, zk, path, fill, join):
    held = fill(5)
    zk.create(f"{path}/_c_old-permit-", b'{"v":1,"lib":"zkcoord/0.1.0"}', ephemeral=True, sequence=True)
    waiting = [join(coordinator) for _ in range(3)]

    for grant in held[:3]:
        grant.release()

    assert all(one.result(PATIENCE_S) for one in waiting[:2])
    assert not waiting[2].done()


@pytest.mark.parametrize("ahead", [0, 5])
def test_a_paused_waiter_is_passed(
    make_coordinator, coordinator, proxy, zk, path, look_every, ahead, fill, join
):
    look_every(0.1)
    held = fill(8)
    waiting = [join(coordinator) for _ in range(ahead)]
    paused = join(make_coordinator(proxy.hosts, session_timeout=30))
    waiting.append(join(coordinator))
    proxy.black_hole()

    for grant in held[: ahead + 2]:
        grant.release()

    assert all(one.result(PATIENCE_S) for one in waiting)
    assert 8 == len(zk.get_children(path))  # the paused one has kept its permit
    proxy.restore()
    assert paused.result(PATIENCE_S).release()


def test_any_number_of_paused_waiters_is_passed_at_one_look(make_coordinator, coordinator, proxy, fill, join):
    held, paused = fill(12), make_coordinator(proxy.hosts, session_timeout=30)
    for _ in range(10):
        join(paused)
    waiting = [join(coordinator) for _ in range(3)]
    proxy.black_hole()
    for grant in held:
        grant.release()

    session = coordinator.session()
    session.inbox.put((lambda: session.stalled_waiter_check._check(0.0),))

    assert all(one.result(PATIENCE_S) for one in waiting[:2])
    assert not waiting[2].done()
    proxy.restore()


def test_waiters_share_one_small_read_until_a_permit_may_be_theirs(
    make_coordinator, coordinator, proxy, path, look_every, fill, join
):
    look_every(0.05)
    held, client = fill(5), make_coordinator(proxy.hosts)
    ahead = [join(coordinator) for _ in range(3)]
    for _ in range(20):
        join(client)
    wait_until(lambda: client.session().stalled_waiter_check._last_lists)
    proxy.reset_counts()

    for grant, waiting in zip(held, ahead[:2], strict=False):
        grant.release()
        assert waiting.result(PATIENCE_S)
    assert proxy.wait_for_answers(Op.EXISTS, proxy.answers[Op.EXISTS] + 3)

    assert {Op.EXISTS} == {read for read in READS if proxy.requests[read]}


def test_holders_above_a_reduced_limit_are_not_waited_for_as_waiters(coordinator, path, fill, join):
    held = fill(6)
    ZkSemaphore(path, permits=None, client=coordinator).resize(3)
    waiting = join(coordinator)

    for grant in held[:4]:
        grant.release()

    assert waiting.result(PATIENCE_S).release()


def test_a_shrink_just_before_a_look_is_obeyed(make_coordinator, coordinator, proxy, path, fill, join):
    held = fill(4)
    waiting = join(make_coordinator(proxy.hosts))
    assert proxy.wait_for_answers(Op.GET_CHILDREN2)

    with proxy.hold(Op.GET_CHILDREN2) as look:
        held[0].release()
        assert look.wait()
        ZkSemaphore(path, permits=None, client=coordinator).resize(3)

    assert proxy.wait_for_answers(Op.GET_CHILDREN2, 3)
    assert not waiting.done()
    held[1].release()
    assert waiting.result(PATIENCE_S).release()


@pytest.mark.parametrize("is_stock", [False, True])
def test_the_first_waiter_keeps_its_watch(make_coordinator, make_client, proxy, path, is_stock, fill, join):
    """Across a lost reply, and when the program removes a watch of its own on these children."""
    client = (
        make_coordinator(kazoo=make_client(hosts=proxy.hosts)) if is_stock else make_coordinator(proxy.hosts)
    )
    held = fill(3)
    proxy.drop_reply(Op.GET_CHILDREN2)
    waiting = join(client)
    assert proxy.wait_for_answers(Op.GET_CHILDREN2, timeout=PATIENCE_S)
    znodes.children(path, watch=print, client=client)
    znodes.unwatch(path, print, client=client)
    for _ in range(2):  # the removal takes two round trips
        znodes.get(path, client=client)

    held[0].release()

    assert waiting.result(PATIENCE_S).release()

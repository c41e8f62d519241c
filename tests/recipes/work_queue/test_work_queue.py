"""
`WorkQueue` on servers: claims, ends of claims, order, delay, the dead, and wrong use.

It is generated from `AsyncWorkQueue`, so these tests check the rules of both. They do not run on both: an item's
``async with`` cancels its task when the claim is lost, and a stand-in for threads has no task of the test to cancel.
``test_work_queue_tasks.py`` has what only tasks do.
"""

import asyncio
import copy
import gc
import os
import threading
import time
import weakref
from contextlib import nullcontext, suppress

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError
from kazoo.security import make_acl

from tests.recipes.work_queue.queue_worker import when_asleep
from tests.support.faults.sessions import end_session
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    GrantLostError,
    NotHeldError,
    QueueConflictError,
    TransactionError,
    ZkLock,
    ZkReadWriteLock,
)
from zkcoord._stores.zookeeper.znodes import calls as for_threads
from zkcoord.recipes import AsyncWorkQueue, Counter, WaitTimeoutError, WorkQueue
from zkcoord.recipes._work_queue.items import MAX_SMALL_LISTING, RELIST_INTERVAL_S, item_prefix

pytestmark = pytest.mark.servers("embedded", "real")

#: Items that wait while an urgent one comes.
WAITING = int(os.environ.get("ZKCOORD_WAITING_ITEMS", "500"))


@pytest.fixture
def queue(coordinator, path):
    with WorkQueue(path, client=coordinator) as made:
        yield made


@pytest.fixture
def other(make_coordinator, path):
    with WorkQueue(path, client=make_coordinator()) as made:
        yield made


def drain(queue):
    """Do all there is to do; returns the data in the order of doing."""
    done = []
    while (item := queue.try_claim()) is not None:
        with item:
            done.append(item.data)
    return done


def test_items_are_done_once_by_priority_and_age(queue, zk, path):
    ids = [queue.put(b"%d" % number, priority=number % 3) for number in range(9)]

    assert 9 == len(set(ids)) == queue.size()
    assert [b"0", b"3", b"6", b"1", b"4", b"7", b"2", b"5", b"8"] == drain(queue)
    assert 0 == queue.size()
    queue.close()
    assert [] == zk.get_children(f"{path}/consumers")


def test_an_item_that_is_claimed_is_nobody_elses_until_it_is_given_back(queue, other):
    item_id = queue.put(b"work", priority=7)
    item = queue.claim(timeout=PATIENCE_S)
    assert (item_id, b"work", 7, 1, False) == (
        item.id,
        item.data,
        item.priority,
        item.attempt,
        item.redelivered,
    )
    assert other.try_claim() is None
    waiting = in_thread(lambda: other.claim(timeout=PATIENCE_S))

    item.nack(delay=0)

    again = waiting.result(PATIENCE_S)
    assert (item_id, 2, True) == (again.id, again.attempt, again.redelivered)
    assert again.token > item.token
    with pytest.raises(NotHeldError):
        item.ack()
    with pytest.raises(NotHeldError):
        item.check()
    again.ack()
    assert 0 == queue.size()


def test_an_item_that_nobody_can_end_any_more_is_given_back(queue, other):
    """As after a Ctrl-C at the entry of its ``__exit__``."""
    queue.put(b"work")
    item = queue.claim(timeout=PATIENCE_S)
    assert other.try_claim() is None
    del item
    with other.claim(timeout=PATIENCE_S) as again:
        assert again.redelivered


def test_a_body_that_raises_gives_back_and_one_that_ends_well_acknowledges(queue):
    queue.put(b"work")
    with pytest.raises(ZeroDivisionError), queue.claim(timeout=PATIENCE_S):
        raise ZeroDivisionError
    with queue.claim(timeout=PATIENCE_S) as item:
        assert 2 == item.attempt
        item.ack()
    assert queue.try_claim() is None
    assert 0 == queue.size()


@pytest.mark.slow
def test_an_item_that_fails_again_and_again_starves_no_others(queue):
    failing = queue.put(b"fails")
    for _ in range(5):
        queue.put(b"good")
    good, attempts = 0, []
    while good < 5:
        with suppress(ZeroDivisionError), queue.claim(timeout=PATIENCE_S) as item:
            if item.id == failing:
                attempts.append(item.attempt)
                raise ZeroDivisionError
            good += 1
    assert len(attempts) < 10
    began = time.monotonic()
    while len(attempts) < 4:
        with suppress(ZeroDivisionError), queue.claim(timeout=PATIENCE_S) as item:
            attempts.append(item.attempt)
            raise ZeroDivisionError
    assert [1, 2, 3, 4] == attempts
    assert 0.5 < time.monotonic() - began  # 0.1 s, 0.2 s and 0.4 s, if the others took no time


def test_an_interrupted_body_gives_its_item_back_at_once(queue, other):
    queue.put(b"work")
    for _ in range(8):  # pauses would make it more than 10 s
        with pytest.raises(KeyboardInterrupt), queue.claim(timeout=PATIENCE_S):
            raise KeyboardInterrupt
    assert 9 == other.try_claim().attempt


def test_by_default_an_item_is_not_tried_for_ever(queue):
    item_id = queue.put(b"work")
    for _ in range(20):
        queue.claim(timeout=PATIENCE_S).nack(delay=0)
    assert [(item_id, 20)] == [(dead.id, dead.attempts) for dead in queue.dead()]


@pytest.mark.timing
def test_who_waits_is_woken_by_a_put_and_by_the_time(queue, other):
    waiting = in_thread(lambda: queue.claim(timeout=PATIENCE_S))
    other.put(b"now")
    assert b"now" == waiting.result(PATIENCE_S).data
    with pytest.raises(WaitTimeoutError, match="no item to claim within"):
        other.claim(timeout=0.3)


@pytest.mark.timing
def test_an_alarm_of_the_program_ends_a_claim(queue, monkeypatch):
    """Its signal handler raised a `TimeoutError`, which was taken for that of a request."""

    def strike(*_):
        raise TimeoutError("alarm")

    monkeypatch.setattr(queue._process_state.layout, "ensure_directories", strike)
    with pytest.raises(TimeoutError, match="alarm"):
        queue.claim(timeout=0.1)


def test_a_copied_item_is_refused(queue, other):
    """The end of a copy would give the claim back while the original is at work."""
    queue.put(b"")
    item = queue.claim(timeout=PATIENCE_S)
    with pytest.raises(TypeError, match="an item cannot be pickled or copied"):
        copy.copy(item)
    gc.collect()
    assert other.try_claim() is None
    item.ack()


def test_a_closed_queue_is_not_kept_in_memory(coordinator, path):
    """Its watch of the priorities is, since these hardly ever change."""
    with WorkQueue(path, client=coordinator) as queue:
        assert queue.try_claim() is None
    kept = weakref.ref(queue)
    del queue

    wait_until(lambda: gc.collect() >= 0 and kept() is None)


def test_a_queue_that_is_dropped_leaves_no_consumer(coordinator, zk, path):
    """A function that made one for each item left more and more of them."""
    queue = WorkQueue(path, client=coordinator)
    queue.put(b"work")
    queue.claim(timeout=PATIENCE_S).ack()
    assert zk.get_children(f"{path}/consumers")
    del queue

    wait_until(lambda: gc.collect() >= 0 and [] == zk.get_children(f"{path}/consumers"))


def test_a_queue_that_is_dropped_without_a_thread_left_is_silent(queue, monkeypatch):
    def start(thread):
        raise RuntimeError("can't start new thread")

    queue.put(b"work")
    queue.claim(timeout=PATIENCE_S).ack()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start)
        queue.__del__()


@pytest.mark.slow
def test_a_delay_is_waited_for_and_so_is_that_of_a_nack(queue, other):
    began = time.time()
    queue.put(b"later", delay=0.4)
    queue.put(b"now", priority=200)
    claimed = {}
    for _ in range(2):
        item = other.claim(timeout=PATIENCE_S)
        claimed[item.data] = item, time.time()
    claimed[b"now"][0].ack()
    item, at = claimed[b"later"]
    assert began + 0.4 <= at
    again_at = time.time() + 0.4
    item.nack(delay=0.4)
    with queue.claim(timeout=PATIENCE_S) as again:
        assert again_at - 0.01 <= time.time()
        assert (item.id, b"later", 2) == (again.id, again.data, again.attempt)
    assert 0 == queue.size()


def test_a_consumers_death_frees_its_items_and_marks_them(make_coordinator, queue, path):
    queue.put(b"work")
    mortal = make_coordinator()
    item = WorkQueue(path, client=mortal).claim(timeout=PATIENCE_S)
    waiting = in_thread(lambda: queue.claim(timeout=PATIENCE_S))

    mortal.close()

    assert item.lost.is_set()
    assert 2 == waiting.result(PATIENCE_S).attempt


def test_a_lost_session_is_told_and_its_work_is_not_acknowledged(make_coordinator, hosts, queue, path):
    queue.put(b"work")
    coordinator = make_coordinator()
    victim = WorkQueue(path, client=coordinator)
    item = victim.claim(timeout=PATIENCE_S)

    def work():
        with item:
            end_session(coordinator.client, hosts)
            assert item.lost.wait(PATIENCE_S)

    with pytest.raises(GrantLostError):
        work()
    with pytest.raises(GrantLostError):
        item.check()
    with victim.claim(timeout=PATIENCE_S) as again:
        assert (item.id, 2) == (again.id, again.attempt)
    assert 0 == queue.size()
    victim.close()


def test_a_place_that_somebody_deletes_frees_the_items_of_a_living_session(queue, other, zk, path):
    queue.put(b"work")
    item = queue.claim(timeout=PATIENCE_S)

    zk.delete(f"{path}/consumers/{item._claimed.grant.name}")

    again = other.claim(timeout=PATIENCE_S)
    assert 2 == again.attempt
    assert item.lost.is_set()
    with pytest.raises(GrantLostError):
        item.ack()
    again.ack()
    queue.put(b"more")
    assert [b"more"] == drain(queue)


def test_no_claim_is_made_from_a_place_that_was_just_deleted(queue, zk, path):
    queue.put(b"work")
    enter, deleted = queue._process_state.claims.acquire_read_lock, []

    def strike(deadline):
        lost = enter(deadline)
        if not deleted:
            deleted.append(lost.grant.name)
            zk.delete(f"{path}/consumers/{lost.grant.name}")
        return lost

    queue._process_state.claims.acquire_read_lock = strike
    with queue.claim(timeout=PATIENCE_S) as item:
        assert [item._claimed.grant.name] == zk.get_children(f"{path}/consumers") != deleted
        assert 1 == len(deleted) == item.attempt


def test_who_waits_is_told_at_once_that_an_item_was_given_back(queue, other):
    queue.put(b"work")
    item = queue.claim(timeout=PATIENCE_S)
    waiting = when_asleep(other)

    item.nack(delay=0)

    assert 2 == waiting.result(RELIST_INTERVAL_S / 2).attempt


def test_a_claim_that_somebody_deletes_is_found_at_its_end(queue, other, zk, path):
    queue.put(b"work")
    item = queue.claim(timeout=PATIENCE_S)
    [name] = zk.get_children(f"{path}/claims")
    zk.delete(f"{path}/claims/{name}")

    again = other.claim(timeout=PATIENCE_S)

    again.nack(delay=0)
    with pytest.raises(GrantLostError, match="deleted"):
        item.ack()
    assert [b"work"] == drain(other)


@pytest.mark.parametrize("end", [lambda item: item.ack(), lambda item: item.nack()], ids=["ack", "nack"])
def test_a_queue_can_be_emptied_by_hand_while_its_consumers_work(queue, other, zk, path, end):
    queue.put(b"work")
    item = queue.claim(timeout=PATIENCE_S)
    zk.delete(f"{path}/items", recursive=True)
    end(item)
    assert [] == zk.get_children(f"{path}/claims")
    queue.put(b"new")
    assert [b"new"] == drain(other)


def test_what_is_tried_too_often_is_put_among_the_dead_and_can_come_back(make_coordinator, path):
    mortal = make_coordinator()
    with WorkQueue(path, client=make_coordinator(), max_attempts=2) as queue:
        failing = queue.put(b"fails", priority=1)
        for attempt in (1, 2):
            item = queue.claim(timeout=PATIENCE_S)
            assert (b"fails", attempt) == (item.data, item.attempt)
            with pytest.raises(ZeroDivisionError), item:
                raise ZeroDivisionError
        killing = queue.put(b"kills", priority=2)
        for _ in range(2):
            item = WorkQueue(path, client=mortal).claim(timeout=PATIENCE_S)
            assert b"kills" == item.data
            mortal.close()
            mortal = make_coordinator()
        wait_until(lambda: queue.try_claim() is None and 0 == queue.size())

        dead = queue.dead()
        assert [(failing, b"fails", 1, 2), (killing, b"kills", 2, 2)] == [
            (each.id, each.data, each.priority, each.attempts) for each in dead
        ]
        assert [failing] == [each.id for each in queue.dead(limit=1)]
        assert not queue.revive(killing[:8])  # it would get a name that no consumer can read
        assert not queue.discard("")
        assert not queue.revive(None)  # not any item
        assert not queue.discard(None)
        assert queue.revive(killing)
        assert queue.discard(failing)
        assert not queue.revive(failing)
        with queue.claim(timeout=PATIENCE_S) as item:
            assert (killing, 1) == (item.id, item.attempt)
        assert [] == queue.dead()


def test_closing_gives_back_and_ends_pending_claims(queue, other, path, zk):
    queue.put(b"work")
    item = queue.claim(timeout=PATIENCE_S)
    waiting = in_thread(queue.claim)

    queue.close()

    assert isinstance(waiting.exception(PATIENCE_S), AcquireCancelledError)
    with pytest.raises(AcquireCancelledError, match="make a new work queue"):
        queue.put(b"more")
    with pytest.raises(GrantLostError, match="closed"):
        item.ack()
    assert [b"work"] == drain(other)
    assert 1 == len(zk.get_children(f"{path}/consumers"))


@pytest.mark.parametrize("closer", ["another thread", "the body"])
@pytest.mark.parametrize("ending", ["finishes", "sees the loss", "raises"])
def test_closing_leaves_an_item_claimed_while_its_with_runs(queue, other, path, zk, ending, closer):
    queue.put(b"work")
    errors = {"sees the loss": GrantLostError, "raises": ZeroDivisionError}
    outcome = pytest.raises(errors[ending]) if ending in errors else nullcontext()
    with outcome, queue.claim(timeout=PATIENCE_S) as item:
        queue.close() if closer == "the body" else in_thread(queue.close).result(PATIENCE_S)
        rival = other.try_claim()
        if ending == "sees the loss":
            assert item.lost
        elif ending == "raises":
            raise ZeroDivisionError

    assert rival is None
    wait_until(lambda: [] == zk.get_children(f"{path}/claims"))
    assert [b"work"] * (ending in errors) == drain(other)
    other.close()
    assert [] == zk.get_children(f"{path}/consumers")


def test_no_body_begins_while_the_queue_closes(queue, other):
    queue.put(b"work")
    item = queue.claim(timeout=PATIENCE_S)
    check = item.check

    def close_after_the_check():
        check()
        del item.check
        queue.close()

    item.check = close_after_the_check
    with pytest.raises(GrantLostError, match="closed"), item:
        pytest.fail("another consumer may have it")
    assert [b"work"] == drain(other)


def test_no_body_runs_without_the_item(queue, zk, path):
    """As with a lock, and with `AsyncItem`: the work of a second ``with`` was done beside another consumer."""
    for data in (b"done", b"lost"):
        queue.put(data)
    done, lost = queue.claim(timeout=PATIENCE_S), queue.claim(timeout=PATIENCE_S)
    with done:
        pass
    with pytest.raises(NotHeldError), done:
        pytest.fail("it was acknowledged")
    zk.delete(f"{path}/consumers/{lost._claimed.grant.name}")
    assert lost.lost.wait(PATIENCE_S)
    with pytest.raises(GrantLostError), lost:
        pytest.fail("it was lost")


@pytest.mark.parametrize("end", ["ack", "nack"])
def test_an_item_that_has_ended_is_never_lost(queue, end):
    """A thread that waited for the loss of each item stayed until the queue was closed, and then reported one."""
    queue.put(b"work")
    item = queue.claim(timeout=PATIENCE_S)
    waiting = in_thread(item.lost.wait, PATIENCE_S)

    getattr(item, end)()

    assert waiting.result(PATIENCE_S / 2) is False
    queue.close()
    assert not item.lost


def test_who_works_on_an_item_learns_that_the_queue_was_closed(queue, other):
    """The body ended without an error, though the item was done again, perhaps at the same time."""

    def work(item):
        assert not item.lost  # people write this, too
        waiting = in_thread(item.lost.wait, PATIENCE_S)
        queue.close()
        assert item.lost.is_set()
        assert waiting.result(PATIENCE_S)

    queue.put(b"work")
    with pytest.raises(GrantLostError, match="closed"), queue.claim(timeout=PATIENCE_S) as item:
        work(item)
    assert [b"work"] == drain(other)


@pytest.mark.slow
@pytest.mark.servers("embedded")
def test_closing_ends_a_claim_though_no_server_answers(path):
    with Coordinator("127.0.0.1:1") as coordinator:
        queue = WorkQueue(path, client=coordinator)
        waiting = in_thread(queue.claim)
        wait_until(lambda: coordinator.is_started)
        queue.close()
        assert isinstance(waiting.exception(PATIENCE_S), AcquireCancelledError)

        async def close() -> None:
            queue = AsyncWorkQueue(path, client=coordinator)
            waiting = asyncio.create_task(queue.claim())
            await asyncio.sleep(0)  # it begins
            await queue.close()
            with pytest.raises(AcquireCancelledError):
                await asyncio.wait_for(waiting, PATIENCE_S)

        asyncio.run(close())


@pytest.mark.slow
@pytest.mark.servers("embedded")
def test_closing_ends_a_claim_while_a_writer_keeps_consumers_out(queue, make_coordinator, path, zk):
    queue.put(b"work")
    with ZkReadWriteLock(f"{path}/consumers", client=make_coordinator()).write:
        waiting = in_thread(queue.claim)
        wait_until(lambda: 2 == len(zk.get_children(f"{path}/consumers")))
        queue.close()
        assert isinstance(waiting.exception(PATIENCE_S), AcquireCancelledError)


def test_who_waits_is_told_when_the_coordinator_is_closed(make_coordinator, path):
    coordinator = make_coordinator()
    queue = WorkQueue(path, client=coordinator)
    assert queue.try_claim() is None
    waiting = in_thread(queue.claim)
    coordinator.close()
    assert isinstance(waiting.exception(PATIENCE_S), AcquireCancelledError)


@pytest.mark.slow
def test_threads_share_one_object(queue):
    for number in range(60):
        queue.put(b"%d" % number)
    working = [in_thread(drain, queue) for _ in range(4)]

    done = [data for one in working for data in one.result(2 * PATIENCE_S)]

    assert sorted(b"%d" % number for number in range(60)) == sorted(done)


def test_what_cannot_be_read_blocks_nothing(queue, zk, path):
    queue.put(b"first")
    foreign = ["1-2-3", "{}", "0100-0-0-zzzzzzzzzzzzzzzzzzzzzzzz-0000000001", "lock-0000000001", "٣"]
    for name in foreign:
        zk.create(f"{path}/items/0100/{name}", b"{not json")
    barred = [
        "0000/0000-0-0-aaaaaaaaaaaaaaaaaaaaaaaa-0000000001",
        "0100/0100-0-0-bbbbbbbbbbbbbbbbbbbbbbbb-0000000000",
    ]
    nobodys = make_acl("digest", "x:y", all=True)
    unreadable = make_acl("world", "anyone", create=True, delete=True)
    zk.create(f"{path}/items/0000")
    for name, acl in zip(barred, (nobodys, unreadable), strict=True):
        zk.create(f"{path}/items/{name}", b"secret", acl=[acl])
    zk.create(f"{path}/items/{{}}")
    zk.create(f"{path}/dead/{{}}", b"{not json")
    queue.put(b"second")

    assert [b"first", b"second"] == drain(queue)
    assert [] == queue.dead()
    assert sorted([*foreign, barred[1][5:]]) == sorted(zk.get_children(f"{path}/items/0100"))
    wait_until(lambda: [] == zk.get_children(f"{path}/claims"))
    for name in barred:
        zk.delete(f"{path}/items/{name}")


def test_an_item_that_cannot_be_put_among_the_dead_blocks_nothing(coordinator, zk, path):
    with WorkQueue(path, client=coordinator, max_attempts=1) as queue:
        queue.put(b"first")
        (name,) = zk.get_children(f"{path}/items/0100")
        zk.create(f"{path}/items/0100/{name}/foreign")
        with pytest.raises(TransactionError, match="children"), queue.claim(timeout=PATIENCE_S):
            pass
        wait_until(lambda: [] == zk.get_children(f"{path}/claims"))
        queue.put(b"second")
        assert [b"second"] == drain(queue)
        assert [name] == zk.get_children(f"{path}/items/0100")


def test_wrong_use(coordinator, zk, path):
    queue = WorkQueue(path, client=coordinator)
    for wrong in ({"priority": -1}, {"priority": 10_000}, {"priority": True}, {"delay": -1}, {"delay": 1e9}):
        with pytest.raises(ConfigError):
            queue.put(b"", **wrong)
    for data in ("text", None, bytes(1_000_001)):
        with pytest.raises(ConfigError):
            queue.put(data)
    for attempts in (0, True, 1.5):
        with pytest.raises(ConfigError):
            WorkQueue(path, client=coordinator, max_attempts=attempts)
    for call in (lambda: queue.claim(timeout=-1), lambda: queue.dead(limit=0), lambda: WorkQueue("/a/../b")):
        with pytest.raises(ConfigError):
            call()
    assert zk.exists(path) is None
    queue.put(bytes(1_000_000))
    with queue.claim(timeout=PATIENCE_S) as item:
        assert 1_000_000 == len(item.data)
    queue.put(bytes(1_000_000), delay=0.01)
    item = queue.claim(timeout=PATIENCE_S)
    item.nack(delay=0.01)
    queue.claim(timeout=PATIENCE_S).ack()
    queue.close()


def test_a_path_of_another_recipe_is_refused_and_so_is_ours_there(coordinator, zk, path):
    Counter(f"{path}-counter", client=coordinator).add()
    zk.create(f"{path}-json", b'{"v":2}')
    zk.create(f"{path}-newer", b'{"v":3,"recipe":"work-queue"}')
    zk.create(f"{path}-children/more", makepath=True)
    with ZkLock(f"{path}-lock", client=coordinator, timeout=PATIENCE_S):
        for kind in ("counter", "json", "newer", "children", "lock"):
            queue = WorkQueue(f"{path}-{kind}", client=coordinator)
            for call in (queue.size, queue.try_claim, lambda queue=queue: queue.put(b"")):
                with pytest.raises(QueueConflictError):
                    call()
    WorkQueue(path, client=coordinator).put(b"")
    with pytest.raises(QueueConflictError):
        Counter(path, client=coordinator).get()
    zk.create(f"{path}-empty")
    assert 0 == WorkQueue(f"{path}-empty", client=coordinator).size()


def test_a_queue_that_is_deleted_is_made_again(queue, other, zk, path):
    queue.put(b"gone")
    item = queue.claim(timeout=PATIENCE_S)
    delete_tree(zk, path)
    with pytest.raises(GrantLostError):
        item.ack()

    waiting = in_thread(lambda: other.claim(timeout=PATIENCE_S))
    wait_until(lambda: zk.exists(f"{path}/items"))
    delete_tree(zk, path)
    queue.put(b"new")

    with waiting.result(PATIENCE_S) as again:
        assert b"new" == again.data
    queue.put(b"newer")
    assert [b"newer"] == drain(queue)


def test_a_directory_that_is_deleted_while_a_consumer_works_is_made_again(coordinator, zk, path):
    """As by ``zkcoord gc``, which deletes empty directories. The item used to stay in the queue for good."""
    with WorkQueue(path, client=coordinator, max_attempts=1) as queue:
        item_id, enter = queue.put(b"work"), queue._process_state.claims.acquire_read_lock

        def strike(deadline):
            place, queue._process_state.claims.acquire_read_lock = enter(deadline), enter
            zk.delete(f"{path}/claims")
            return place

        queue._process_state.claims.acquire_read_lock = strike
        item = queue.claim(timeout=PATIENCE_S)
        zk.delete(f"{path}/dead")
        item.nack()
        assert [item_id] == [each.id for each in queue.dead()]
        assert 0 == queue.size()


def delete_tree(zk, path):
    """Delete it all in one transaction: a consumer makes again at once what is deleted first."""

    def is_gone():
        paths = [path]
        for above in paths:  # grows meanwhile
            with suppress(NoNodeError):
                paths += [f"{above}/{name}" for name in zk.get_children(above)]
        transaction = zk.transaction()
        for each in reversed(paths):
            transaction.delete(each)
        return not any(isinstance(result, Exception) for result in transaction.commit())

    wait_until(is_gone)


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_no_server(path):
    with Coordinator("127.0.0.1:1") as coordinator:
        queue = WorkQueue(path, client=coordinator)
        with pytest.raises(ConnectionLostError):
            queue.put(b"", timeout=0.2)
        with pytest.raises(ConnectionLostError):
            queue.claim(timeout=0.2)
        with pytest.raises(ConnectionLostError):
            asyncio.run(AsyncWorkQueue(path, client=coordinator).claim(timeout=0.2))


@pytest.mark.servers("embedded")
def test_what_is_given_back_in_the_background_is_not_given_up_on_the_word_of_a_deserted_leader(
    queue, other, monkeypatch
):
    queue.put(b"work")
    item = queue.claim(timeout=PATIENCE_S)
    reached, transaction, get = [], for_threads.transaction, for_threads.get

    def reach(*arguments, **keywords):
        reached.append(len(reached))
        if not reached[-1]:
            raise ConnectionLostError("the others have deserted this leader")
        return transaction(*arguments, **keywords)

    monkeypatch.setattr(for_threads, "transaction", reach)
    monkeypatch.setattr(for_threads, "get", lambda *args, **more: get(*args, **more) if reached[1:] else None)
    item._nack_later()
    with other.claim(timeout=PATIENCE_S) as item:
        assert (b"work", 2) == (item.data, item.attempt)


def test_a_session_keeps_nothing_of_a_queue_whose_calls_were_interrupted(queue, other, zk, path, monkeypatch):
    """What Ctrl-C does: an exception that comes out of a step."""
    queue.put(b"work")

    class StrikeError(BaseException):
        pass

    def strike(*_):
        assert zk.get_children(f"{path}/claims")
        raise StrikeError

    with monkeypatch.context() as struck:
        struck.setattr("zkcoord._stores.zookeeper.locks.grant.wait_for_reply", strike)
        with pytest.raises(StrikeError):
            queue.claim(timeout=PATIENCE_S)

    with other.claim(timeout=PATIENCE_S) as item:
        assert 2 == item.attempt
    assert 0 == other.size()
    wait_until(lambda: [] == zk.get_children(f"{path}/claims"))


@pytest.mark.timing
def test_an_urgent_item_is_found_without_a_listing_of_all_that_wait(queue, other, zk, path):
    """``python -m tests.tools.full urgent`` takes 100,000, and compares the time with that of a plain listing."""
    queue.put(b"waits")
    for start in range(0, WAITING, 500):
        prefixes = [
            f"{path}/items/0100/{item_prefix(100, 0, 0, f'{number:024x}')}"
            for number in range(start, start + 500)
        ]
        for answer in [zk.create_async(each, b"waits", sequence=True) for each in prefixes]:
            answer.get(timeout=PATIENCE_S)
    with queue.claim(timeout=PATIENCE_S) as item:
        assert b"waits" == item.data
    began = time.monotonic()
    zk.get_children(f"{path}/items/0100")
    listed_s = time.monotonic() - began
    listings = (
        queue._process_state.finder._listings["0100"]._listed_changes,
        len(queue._process_state.finder._listings["0100"].names),
    )

    other.put(b"urgent", priority=1)
    began = time.monotonic()
    wait_until(
        lambda: (
            queue._process_state.finder._priorities._changes
            > queue._process_state.finder._priorities._listed_changes
        )
    )  # its watch has fired
    with queue.claim(timeout=PATIENCE_S) as item:
        claimed_s = time.monotonic() - began
        assert b"urgent" == item.data
    assert listings == (
        queue._process_state.finder._listings["0100"]._listed_changes,
        len(queue._process_state.finder._listings["0100"].names),
    )
    print(f"{WAITING} items: claimed in {claimed_s * 1000:.1f} ms, listed in {listed_s * 1000:.1f} ms")
    if "ZKCOORD_WAITING_ITEMS" in os.environ:
        assert claimed_s <= 2 * listed_s
    while names := zk.get_children(f"{path}/items/0100")[:5000]:  # the fixture would, one by one
        for answer in [zk.delete_async(f"{path}/items/0100/{name}") for name in names]:
            answer.get(timeout=PATIENCE_S)


def test_a_waiting_consumer_seldom_lists_many_delayed_items(queue, other, monkeypatch):
    monkeypatch.setattr("zkcoord.recipes._work_queue.items.LISTING_PAUSE_FACTOR", 1e9)
    for _ in range(MAX_SMALL_LISTING + 1):
        other.put(b"later", delay=3600)
    waiting = when_asleep(queue)
    listing = queue._process_state.finder._listings["0100"]
    listed = listing._listed_changes
    for _ in range(3):
        other.put(b"later", delay=3600)
        listing.mark_changed()  # as its watch does
    other.put(b"urgent", priority=1)
    assert b"urgent" == waiting.result(PATIENCE_S).data
    assert listed == listing._listed_changes


@pytest.fixture
def zk(hosts):
    client = KazooClient(hosts)
    client.start()
    yield client
    client.stop()
    client.close()

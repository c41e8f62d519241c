"""A group on a store with leases, under faults and in chosen orders of events."""

import threading
from functools import partial

import pytest

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, AlreadyHeldError, ConnectionLostError
from zkcoord._runtime import configured
from zkcoord._stores.memory.store import MemoryStore
from zkcoord.recipes import ConfigWatch, Group, Partitioner
from zkcoord.testing import fake_store


@pytest.fixture
def group(virtual, memory, own_background):
    """``group(id)`` makes an object with a client of its own."""
    return lambda id=None: Group("/g", id, client=memory.url_of(virtual.new_host()))


@pytest.mark.parametrize("virtual", [{"seed": seed} for seed in range(5)], indirect=True)
def test_of_members_that_join_with_one_id_at_once_one_succeeds(group, virtual):
    twins = [group("a") for _ in range(3)]

    joins = [in_thread(partial(twin.join, str(number), timeout=3)) for number, twin in enumerate(twins)]
    errors = [type(join.exception()) for join in joins]

    assert 2 == errors.count(AlreadyHeldError)
    assert str(errors.index(type(None))) == group().members()["a"].data


def test_a_join_waits_for_an_older_reader_to_say_who_it_is(group, virtual, memory):
    first, second = group("a"), group("a")
    first.join("first")
    descriptions = memory.lock_state("/g").descriptions
    hidden = {**descriptions}
    descriptions.clear()  # SQL writes them after the roster

    joining = in_thread(partial(second.join, "second", timeout=3))
    virtual.sleep(0.5)
    assert not joining.done()
    descriptions.update(hidden)

    assert isinstance(joining.exception(), AlreadyHeldError)
    assert "first" == group().members()["a"].data


def test_a_reader_sees_a_member_that_changes_its_data_between_all_of_its_requests(group, virtual, memory):
    member, changes = group("a"), iter(range(12))
    member.join()

    def change(kind):
        memory.after = lambda kind: None
        if (number := next(changes, None)) is not None:
            member.update(str(number))
            memory.after = change

    memory.after = change

    assert ["a"] == list(group().members())


def test_a_member_joins_again_after_an_outage_with_its_newest_data(group, virtual, memory):
    member = group("a")
    member.join("old")
    watch, token = member.follow(), member.members()["a"].token
    memory.go_down(30)

    with pytest.raises(ConnectionLostError):
        member.update("new", timeout=1)
    virtual.sleep(20)
    assert isinstance(watch.problem, ConnectionLostError)
    virtual.sleep(15)

    assert ({"a": "new"}, None) == (watch.get().value, watch.problem)
    assert member.members()["a"].token > token
    watch.close()


def test_leave_reports_an_outage_and_goes_on_in_the_background(group, virtual, memory):
    member = group("a")
    member.join()
    memory.go_down(5)

    with pytest.raises(ConnectionLostError):
        member.leave(timeout=3)
    virtual.sleep(4)

    assert {} == member.members()


def test_a_join_that_has_failed_leaves_no_member(group, virtual, memory):
    member = group("a")
    memory.latency_s = 0.1

    for timeout in (0.3, 0.7, 0.9, 1.1, 1.3):
        with pytest.raises(ConnectionLostError):
            member.join(timeout=timeout)
        virtual.sleep(4)
        assert {} == member.members()


def test_a_member_whose_id_was_taken_during_its_pause_waits_and_says_so(group, virtual, memory, caplog):
    first, second = group("a"), group("a")
    first.join("first")
    memory.lose_all()
    second.join("second")
    virtual.sleep(10)
    assert ("second", True) == (group().members()["a"].data, "group.refused" in caplog.text)

    second.leave()
    virtual.sleep(2)

    assert "first" == group().members()["a"].data


def test_an_update_does_not_bring_back_a_member_whose_id_was_taken(group, memory):
    first = group("a")
    second = group("a")
    first.join("first")
    memory.lose_all()
    second.join("second")

    with pytest.raises(AlreadyHeldError):
        first.update("first again", timeout=1)

    assert "second" == group().members()["a"].data


def test_an_update_that_outlasts_the_lease_joins_again_with_a_new_token(group, virtual, memory):
    """Another member may have had the id in between."""
    member = group("a")
    member.join("old")
    token = member.members()["a"].token
    memory.go_down(12)
    virtual.sleep(6)

    member.update("new", timeout=15)

    assert member.members()["a"].token > token


def test_an_update_of_a_lost_member_joins_again_with_a_new_token(group, memory):
    member = group("a")
    member.join("old")
    token = member.members()["a"].token
    memory.lose_all()

    member.update("new")

    listed = member.members()["a"]
    assert "new" == listed.data
    assert listed.token > token


def test_ctrl_c_in_follow_leaves_no_watch(group, virtual, memory, monkeypatch):
    start = ConfigWatch.start

    def start_and_interrupt(watch):
        start(watch)
        raise KeyboardInterrupt

    monkeypatch.setattr(ConfigWatch, "start", start_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        group("a").follow(lambda members: None)
    virtual.sleep(1)
    steps_before = memory.steps.total()

    virtual.sleep(5)

    assert steps_before == memory.steps.total()


def test_the_store_is_chosen_at_the_join():
    member = Group("/g", "a")

    with fake_store() as store, member:
        assert 1 == len(store.queue("/g"))


def test_a_member_of_the_fake_store_ends_with_it():
    real = MemoryStore()
    with fake_store():
        member, partitioner = Group("/g", "a", client=real.url), Partitioner("/s", 1, client=real.url)
        member.join()
        has_begun = threading.Event()
        running = in_thread(partitioner.run, lambda shard: has_begun.set() or shard.lost.wait())
        assert has_begun.wait(PATIENCE_S)

    wait_until(lambda: member._joined.persistent_entry.ended == "closed")
    assert isinstance(running.exception(PATIENCE_S), AcquireCancelledError)
    assert (None, {}, False) == (configured.fake_server, member.members(), member.leave())
    assert not any(entry.token for entry in real.lock_states.values())

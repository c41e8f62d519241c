"""Groups, worker ids and shards behave the same on every store, in threads and in asyncio."""

from contextlib import ExitStack

import pytest

from tests.stores.every_store.conftest import KINDS
from tests.support.checks.shards import all_owned
from tests.support.front_ends.members import recipes_for
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireTimeoutError,
    AlreadyHeldError,
    ConfigError,
    LimitMismatchError,
    Lock,
    QueueConflictError,
    ReadWriteLock,
    Semaphore,
    quote,
)
from zkcoord.recipes import (
    AsyncConfigWatch,
    ConfigWatch,
    CountMismatchError,
    Group,
    LeaderElection,
    RunOnce,
    WorkerId,
)
from zkcoord.recipes.partitioner import assign
from zkcoord.testing import fake_store

pytestmark = pytest.mark.usefixtures("quick_polls")

TEXT = 'a/1 é "#@;\n\0😀\udc80'


@pytest.fixture(params=("zookeeper", "fake", *KINDS))
def store(request, hosts_of, use):
    """The name of the default store."""
    if request.param == "fake":
        with fake_store():
            yield request.param
    else:
        use(hosts_of(request.param))
        yield request.param


@pytest.fixture(params=["threads", "asyncio"])
def make(request, store):
    with recipes_for(request.param) as made:
        yield made


def data_of(group):
    return {id: member.data for id, member in group.members().items()}


def until_shares(members, shards):
    """Wait until each member, by its id, owns exactly its share."""
    owners = assign(shards, members)
    wait_until(lambda: owners == {number: id for id, one in members.items() for number in one.owned()})


# --- groups


def test_a_member_joins_changes_its_data_and_leaves(make, store, path):
    one, other = make.group(path, "a/1 é member-1"), make.group(path, "b")
    assert ({}, False) == (data_of(other), one.leave())

    one.join(TEXT)
    joined = other.members()[one.id]
    with other:
        one.update("new")
        assert {one.id: "new", "b": ""} == data_of(other)
        assert joined.token == other.members()[one.id].token

    assert (TEXT, store == "zookeeper") == (joined.data, bool(joined.session))
    assert (True, False, {}) == (one.leave(), one.leave(), data_of(other))
    one.join()
    assert other.members()[one.id].token > joined.token


def test_a_follower_never_misses_a_member_that_changes_its_data(make, path):
    member, seen = make.group(path, "a/1"), []
    member.join("first")
    watch = make.follow(member, seen.append)
    assert {quote("a/1"): "first"} == watch.get().value

    for number in range(20):
        member.update(str(number))
    wait_until(lambda: seen[-1] == {"a/1": "19"})
    assert all(list(state) == ["a/1"] for state in seen)
    member.leave()

    wait_until(lambda: seen[-1] == {})
    assert watch.problem is None
    assert isinstance(getattr(watch, "_inner", watch), ConfigWatch | AsyncConfigWatch)


def test_a_second_member_with_an_id_waits_until_the_first_has_left(make, path):
    first, second = make.group(path, "a"), make.group(path, "a")
    first.join("first")

    joining = in_thread(second.join, "second")
    wait_until(
        lambda: second._joined and isinstance(second._joined.persistent_entry._refused, AlreadyHeldError)
    )
    first.update("still the first")
    assert {"a": "still the first"} == data_of(first)
    first.leave()

    joining.result(PATIENCE_S)
    assert {"a": "second"} == data_of(first)


def test_no_update_leaves_a_member_listed_after_it_has_left(make, path):
    member = make.group(path, "a")
    member.join()

    def update():
        for number in range(1000):
            try:
                member.update(str(number))
            except ConfigError:
                return

    updates = [in_thread(update) for _ in range(3)]
    wait_until(lambda: data_of(member)["a"])
    assert member.leave()
    assert {} == data_of(member)
    for one in updates:
        one.result(PATIENCE_S)


def test_too_much_data_is_refused_and_changes_nothing(make, store, path):
    most = "😀" * 4096
    too_much = "x" * (1_100_000 if store == "zookeeper" else 4097)
    member = make.group(path, "a")

    with pytest.raises(ConfigError):
        member.join(too_much)
    assert {} == data_of(member)
    member.join(most)
    with pytest.raises(ConfigError):
        member.update(too_much)

    assert {"a": most} == data_of(member)


# --- worker ids


def test_each_worker_gets_the_lowest_free_number(make, path):
    ids = make.worker_id(path, count=3, timeout=PATIENCE_S)
    workers = [ids.acquire() for _ in range(3)]
    assert [0, 1, 2] == [worker.number for worker in workers]
    with pytest.raises(AcquireTimeoutError):
        make.worker_id(path, count=3, timeout=0).acquire()

    assert workers[1].release()
    with ids as worker:
        assert (1, True) == (worker.number, worker.grant.token > workers[1].grant.token)
    workers[0].release(), workers[2].release()


def test_workers_that_start_together_get_different_numbers(make, path):
    started = [in_thread(make.worker_id(path, count=4, timeout=PATIENCE_S).acquire) for _ in range(4)]
    workers = [one.result(2 * PATIENCE_S) for one in started]

    assert [0, 1, 2, 3] == sorted(worker.number for worker in workers)
    for worker in workers:
        worker.release()


def test_another_count_of_workers_is_refused_until_all_have_gone(make, path):
    with make.worker_id(path, count=2):
        with pytest.raises(LimitMismatchError, match="count=2"):
            make.worker_id(path, count=3).acquire()
        with make.worker_id(path, count=2) as second:
            assert 1 == second.number

    with make.worker_id(path, count=3) as worker:
        assert (0, 3) == (worker.number, worker.count)


@pytest.mark.parametrize("command", ["holders", "why"])
def test_commands_point_below_the_path_of_worker_ids(anywhere, zkcoord, path, command):
    with WorkerId(path, count=2):
        code, _, hint = zkcoord("-o", "table", command, path)
        _, _, hint_elsewhere = zkcoord("-o", "table", command, f"{path}-unused")

    assert 0 == code
    assert f"to look below it: zkcoord locks {path}\n" in hint
    assert "to look below it" not in hint_elsewhere


# --- shards


def test_members_share_the_shards_evenly_and_no_shard_has_two_owners(make, path):
    steps, members = [], {}
    notes = {
        "begin": lambda shard: steps.append((shard.number, shard.token)),
        "end": lambda shard: steps.append((shard.number, shard.token)),
    }
    for id in "abc":
        members[id] = make.member(path, 6, id, **notes)
        until_shares(members, 6)
    assert make.stop(members.pop("a"))
    until_shares(members, 6)

    assert [3, 3] == [len(member.owned()) for member in members.values()]
    for number in range(6):
        tokens = [token for shard, token in steps if shard == number]
        assert sorted(tokens) == tokens  # no end follows the next begin


def test_another_count_of_shards_is_refused_and_changes_nothing(make, path):
    begun = []
    first = make.member(path, 2, "a", begun.append)
    wait_until(lambda: len(begun) == 2)

    error = make.member(path, 3, "b").ran.exception(PATIENCE_S)

    assert (CountMismatchError, 2) == (type(error), error.recorded)
    assert f"zkcoord forget {path}" in error.__notes__[-1]
    assert (["a"], {0, 1}, 2) == (list(Group(f"{path}/members").members()), first.owned(), len(begun))


@pytest.mark.slow
def test_a_healthy_member_takes_the_shards_that_keep_failing(make, path, caplog):
    def fail(shard):
        raise OSError("no space left on this host")

    make.member(path, 4, "sick", fail)
    well = make.member(path, 4, "well")

    def offered():
        return {
            one.zkcoord_fields["shard"] for one in caplog.records if "partitioner.offered" in str(one.msg)
        }

    wait_until(
        lambda: offered() >= {number for number, id in assign(4, ["sick", "well"]).items() if id == "sick"}
    )
    wait_until(lambda: all_owned([well], 4))


# --- all three


def test_a_path_with_another_use_is_refused_and_stays_as_it_is(make, store, path):
    def group(at):
        make.group(at).join()

    def listing(at):
        make.group(at).members()

    def worker(at):
        make.worker_id(at, count=2).acquire()

    def member(at):
        make.member(at, 2).ran.result(PATIENCE_S)

    with ExitStack() as stack:
        RunOnce(f"{path}/job").run(id, slot="day")
        stack.enter_context(LeaderElection(f"{path}/election").lead()).proclaim("here")
        stack.enter_context(Semaphore(f"{path}/semaphore", permits=2))
        lock = stack.enter_context(Lock(f"{path}/lock"))
        stack.enter_context(ReadWriteLock(f"{path}/readers").read)
        stack.enter_context(make.worker_id(f"{path}/workers", count=2))
        joined = stack.enter_context(Group(f"{path}/group", "a"))
        sharing = make.member(f"{path}/shards", 2)
        wait_until(lambda: all_owned([sharing], 2))
        # On ZooKeeper, worker ids look only at the data of their path, and a plain lock has none.
        locks = () if store == "zookeeper" else ("lock", "readers")
        refused = {
            group: ("lock", "readers", "workers", "shards"),
            listing: ("lock", "readers", "workers", "shards"),
            worker: (*locks, "group", "shards"),
            member: ("lock", "readers", "workers", "group"),
        }
        for use, names in refused.items():
            for name in ("job", "election", "semaphore", *names):
                with pytest.raises(QueueConflictError):
                    use(f"{path}/{name}")

        assert ({"a": ""}, {0, 1}) == (data_of(joined), sharing.owned())
        assert [lock.token] == [one.token for one in Lock(lock.path).queue()]
        assert "here" == LeaderElection(f"{path}/election").leader().value
        with make.worker_id(f"{path}/workers", count=2) as second:
            assert 1 == second.number

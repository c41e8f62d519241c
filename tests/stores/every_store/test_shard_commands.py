"""Operators see which shards have an owner, and can change their number, on every store."""

import json
from contextlib import ExitStack

import pytest

from tests.stores.every_store.test_on_call import metrics_of
from tests.support.checks.manual import REPOSITORY
from tests.support.checks.shards import all_owned
from tests.support.front_ends.members import recipes_for
from tests.support.servers.sites import lock_at
from tests.support.subprocesses import programs
from tests.support.subprocesses.terminals import Terminal
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConfigError, configure, znodes
from zkcoord._lock.records import job_lock_path
from zkcoord._stores.choose import store_for
from zkcoord.cli.commands import forget_shards
from zkcoord.recipes import CountMismatchError, Group

pytestmark = pytest.mark.usefixtures("quick_polls")


@pytest.fixture
def make(anywhere):
    with recipes_for("threads") as made:
        yield made


@pytest.fixture
def eleven(make, path):
    """A member of twelve shards, which does not run for shard 7."""
    member = make.member(path, 12, "a")
    wait_until(lambda: all_owned([member], 12))
    (run,) = member._runs.values()
    election = run.workers[7].election
    election._pause = lambda *_: election._stopped.wait()  # as after many errors
    election._campaigns[next(iter(election._campaigns))].end()
    wait_until(lambda: election.leader() is None)
    return member


def test_commands_and_the_exporter_count_the_owned_shards(eleven, anywhere, path, zkcoord):
    root, counts = path.rpartition("/")[0], {"path": path, "shards": 12, "shards_owned": 11}
    line = f"{path}: 11 of 12 shards owned; nobody has shard-00007: look at the members' logs\n"

    objects = {("elections", root): 11, ("elections", path): 11, ("why", path): 1}
    for words, count in (objects | {("why", f"{path}/shard-00007"): 0}).items():
        for output in ("table", "plain", "json"):
            code, out, said = zkcoord(*words, "-o", output)
            assert (0, True) == (code, line in said), words
        assert [counts] * count == [one["partitioner"] for one in json.loads(out)]

    metrics = metrics_of(anywhere, root)
    assert f'zkcoord_shards{{path="{path}"}} 12.0' in metrics
    assert f'zkcoord_shards_owned{{path="{path}"}} 11.0' in metrics


def test_forget_lets_the_number_change_once_the_members_have_stopped(make, anywhere, path, zkcoord):
    old, new = [], []
    first = make.member(path, 2, "a", old.append)
    wait_until(lambda: len(old) == 2)
    code, _, said = zkcoord("forget", path, "--yes")
    assert (1, True, {0, 1}) == (code, "has members" in said, first.owned())
    assert first.stop()
    wait_until(lambda: not Group(f"{path}/members").members())
    assert (
        f"0 of 2 shards owned: look at the members' logs; if it is retired: zkcoord forget {path}"
        in zkcoord("why", path)[2]
    )
    assert f'zkcoord_shards_owned{{path="{path}"}} 0.0' in metrics_of(anywhere, path)
    assert isinstance(make.member(path, 3).ran.exception(PATIENCE_S), CountMismatchError)

    assert (0, f"{path}: forgotten\n") == zkcoord("forget", path, "--yes")[:2]

    assert "shards owned" not in zkcoord("elections", path)[2]
    make.member(path, 3, "b", new.append)
    wait_until(lambda: len(new) == 3)
    tokens = {shard.number: shard.token for shard in new}
    assert all(tokens[shard.number] > shard.token for shard in old)


@pytest.mark.parametrize("user", ["member without a shard", "function that still runs", "late member", "no"])
def test_forget_keeps_the_number_while_it_is_in_use_or_without_consent(
    make, anywhere, path, zkcoord, monkeypatch, user
):
    member = make.member(path, 1)
    wait_until(member.owned)
    assert member.stop()
    group = make.group(f"{path}/members")
    wait_until(lambda: not group.members())
    answer = (lambda _: group.join() or True) if user == "late member" else lambda _: user != "no"
    monkeypatch.setattr("zkcoord.cli.commands.change_job.confirm", answer)
    if user == "member without a shard":
        group.join()

    with lock_at(anywhere, f"{path}/shard-00000" if user == "function that still runs" else f"{path}-other"):
        assert 1 == zkcoord("forget", path)[0]

    assert " of 1 shards owned" in zkcoord("why", path)[2]


@pytest.mark.parametrize(("shards", "code"), [(1, 1), (2, 0)], ids=["before", "after"])
def test_forget_tells_a_member_that_joins_before_the_delete_from_one_after_it(
    make, path, zkcoord, monkeypatch, shards, code
):
    first = make.member(path, 1)
    wait_until(first.owned)
    assert first.stop()
    wait_until(lambda: not Group(f"{path}/members").members())

    def join_before(target, name):
        real = getattr(target, name)

        def step(*arguments):
            member = make.member(path, shards)
            wait_until(lambda: all_owned([member], shards))
            return real(*arguments)

        monkeypatch.setattr(target, name, step)
        return target

    if code:
        store = join_before(store_for(None, job_lock_path(path)), "children")
        monkeypatch.setattr(forget_shards, "store_for", lambda *_: store)
    else:
        join_before(forget_shards, "read_shard_ownerships")

    assert code == zkcoord("forget", path, "--yes")[0]
    assert f"{shards} of {shards} shards owned" in zkcoord("why", path)[2]


def test_forget_deletes_nothing_else_below_a_partitioner(hosts_of, use, path, zkcoord):
    use(hosts_of("zookeeper"))
    with recipes_for("threads") as make:
        wait_until(make.member(path, 1).owned)
    znodes.create(f"{path}/notes", b"mine")

    code, _, said = zkcoord("forget", path, "--yes")

    assert (1, True, b"mine") == (code, f"{path}/notes" in said, znodes.get(f"{path}/notes").data)


@pytest.mark.parametrize("front", ["threads", "asyncio"])
def test_revoke_restarts_the_function_of_one_shard(hosts_of, use, path, zkcoord, front):
    use(hosts_of("zookeeper"))
    begun = []
    with recipes_for(front) as make:
        make.member(path, 2, begin=begun.append)
        wait_until(lambda: len(begun) == 2)

        assert 0 == zkcoord("revoke", f"{path}/shard-00001", "--wait", str(PATIENCE_S))[0]

        wait_until(lambda: len(begun) == 3)
        assert [(0, False), (1, False), (1, True)] == sorted((one.number, one.lost.is_set()) for one in begun)


@pytest.mark.system
def test_the_example_shares_its_shards_on_the_store_that_the_variable_names(anywhere, zkcoord, tmp_path):
    def start(name):
        env = {**programs.environment(), "ZKCOORD_HOSTS": anywhere}
        one = Terminal(
            [REPOSITORY / "recipes" / "share_shards.py"], env, tmp_path / name, tmp_path / f"{name}.err"
        )
        stack.callback(one.process.wait)
        stack.callback(one.process.kill)
        return one

    def count(one):
        return len(one.shows(r"took shard \d")) - len(one.shows(r"gave up shard \d"))

    with ExitStack() as stack:
        first, second = start("first"), start("second")
        wait_until(lambda: (4, 4) == (count(first), count(second)))
        assert 0 == first.stop()
        wait_until(lambda: (0, 8) == (count(first), count(second)))
        assert 0 == second.stop()

    assert 0 == zkcoord("forget", "/examples/shards", "--yes")[0]


def test_no_hint_advises_to_break_a_groups_member(make, path, zkcoord):
    make.group(path, "a" * 200).join("10.0.0.1")

    for at in (path, f"{path}/{'a' * 200}"):
        code, out, said = zkcoord("why", at, "-o", "table")
        assert (0, False) == (code, "break" in out + said)
        assert "break" not in zkcoord("revoke", at)[2]


def test_a_member_that_is_broken_joins_again(url, use, path, zkcoord):
    configure(hosts=url, session_timeout=3.0)
    with Group(path, "a") as group:
        token = group.members()["a"].token

        assert 0 == zkcoord("break", path, "--token", str(token), "--yes")[0]

        wait_until(lambda: any(member.token > token for member in group.members().values()))


def test_a_user_without_access_to_records_can_list_elections_and_join(
    hosts_of, use, path, zkcoord, monkeypatch
):
    def refuse(*_, **__):
        raise ConfigError("no permission")

    use(hosts_of("redis"))
    for name in ("read_many", "list_with_records", "read_reservations"):
        monkeypatch.setattr(f"zkcoord._stores.redis.records.RedisRecords.{name}", refuse)

    with Group(path, "a") as group:
        assert (["a"], 0) == (list(group.members()), zkcoord("elections", path)[0])

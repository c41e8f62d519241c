"""Failing shards, lost data and outages, on a store in memory and in virtual time."""

import asyncio
import math
from collections import Counter

import pytest

from tests.support.waiting import in_thread
from zkcoord import ConfigError
from zkcoord.recipes import AsyncPartitioner, CountMismatchError, Partitioner
from zkcoord.recipes._partitioner.offers import encode_offer, shards_offered_to
from zkcoord.recipes.partitioner import assign

pytestmark = pytest.mark.usefixtures("own_background")


class Fleet:
    """Members on hosts of their own. A call raises if ``fails(id, number)``, and else lasts for `batch_s`."""

    def __init__(self, virtual, memory):
        self._virtual, self._memory = virtual, memory
        self.fails, self.batch_s = lambda id, number: False, None
        self.members, self.calls = {}, []

    def start(self, ids, shards):
        for id in ids:
            host = self._virtual.new_host(id)
            member = self.members[id] = Partitioner("/s", shards, id, client=self._memory.url_of(host))
            member.ran = host.run(member.run, lambda shard, id=id: self._work(id, shard))

    def _work(self, id, shard):
        self.calls.append((id, shard.number))
        ends = self._virtual.now + (self.batch_s or math.inf)
        while not self.fails(id, shard.number):
            if shard.lost.wait(1.0) or self._virtual.now > ends:
                return
        raise OSError("it fails")

    def owners(self):
        return {number: id for id, member in self.members.items() for number in member.owned()}

    def callers(self, seconds):
        """Return who calls the function of which shard in the next seconds."""
        self.calls.clear()
        self._virtual.sleep(seconds)
        return set(self.calls)


@pytest.fixture
def fleet(virtual, memory):
    made = Fleet(virtual, memory)
    yield made
    for member in made.members.values():
        member.stop()


def offers(caplog):
    return [
        record.zkcoord_fields["shard"] for record in caplog.records if "partitioner.offered" in record.msg
    ]


@pytest.mark.parametrize(
    ("failing", "helped"),
    [("", 0), ("a", 3), ("ab", 6), ("abc", 0), ("abcd", 0)],
)
def test_each_failing_shard_has_one_helper_unless_most_members_fail(failing, helped):
    owners = assign(12, list("abcd"))
    data = {id: encode_offer(n for n in owners if owners[n] == id and id in failing) for id in "abcd"}

    helpers = {id: shards_offered_to(id, owners, data) for id in data}

    assert helped == sum(map(len, helpers.values())) == len(set().union(*helpers.values()))
    assert all(owners[number] in failing and id not in failing for id in helpers for number in helpers[id])


def test_only_the_named_shards_of_their_owner_are_offered():
    owners = {0: "a", 1: "a", 2: "b", 3: "c"}
    members = {"a": encode_offer([1, 3]), "b": "other data", "c": ""}

    assert {1} == shards_offered_to("b", owners, members) | shards_offered_to("c", owners, members)


@pytest.mark.parametrize(
    ("failing", "helped"),
    [
        ({"a": 4, "b": 1, "c": 1}, {"b": 2, "c": 1, "d": 1}),  # bad shards do not stop the help
        ({"a": 4, "b": 1}, {"c": 3, "d": 2}),  # members without any come first
        ({"a": 2, "b": 2, "c": 2}, {}),
        ({"a": 3, "b": 3, "c": 3}, {}),
    ],
)
def test_if_most_members_have_failing_shards_only_the_sick_ones_are_helped(failing, helped):
    """Each member owns four shards. The tables give the number of shards by member."""
    owners = dict(enumerate("aaaabbbbccccdddd"))
    data = {
        id: encode_offer(range(4 * index, 4 * index + failing.get(id, 0))) for index, id in enumerate("abcd")
    }

    assert Counter(helped) == Counter({id: len(shards_offered_to(id, owners, data)) for id in data})


def test_a_bad_shard_stops_no_help_for_a_sick_member(fleet, virtual):
    fleet.fails = lambda id, number: id == "a"
    fleet.start("abc", 9)
    virtual.sleep(10)
    bad_shard = min(number for number, id in assign(9, list("abc")).items() if id == "b")
    others = {number: id for number, id in fleet.owners().items() if number != bad_shard}
    assert (8, {"b", "c"}) == (len(others), set(others.values()))

    fleet.fails = lambda id, number: id == "a" or number == bad_shard
    callers = fleet.callers(15)

    assert {("b", bad_shard)} == callers
    assert others == fleet.owners()


def test_a_shard_is_offered_at_the_fifth_error_in_a_row(fleet, virtual, caplog):
    fleet.fails = lambda id, number: len(fleet.calls) <= 4
    fleet.start("a", 1)
    virtual.sleep(10)
    assert (5, []) == (len(fleet.calls), offers(caplog))

    fleet.fails = lambda id, number: True
    virtual.sleep(2)

    assert [0] == offers(caplog)


@pytest.mark.slow
def test_a_sick_member_is_helped_at_little_cost_and_gets_its_shards_back(fleet, virtual, memory):
    fleet.fails = lambda id, number: id == "a"
    fleet.start("ab", 16)
    virtual.sleep(20)
    assert dict.fromkeys(range(16), "b") == fleet.owners()

    fleet.fails, before = lambda id, number: False, memory.steps.total()
    assert set() == fleet.callers(270)
    assert (memory.steps.total() - before) / 270 < 2 * 4 + 1

    virtual.sleep(30)
    assert assign(16, ["a", "b"]) == fleet.owners()


def test_an_idle_member_sends_few_requests_although_its_shards_came_at_different_times(
    fleet, virtual, memory
):
    fleet.start("abcd", 12)
    virtual.sleep(5)
    for id in "bcd":
        fleet.members[id].stop()
        virtual.sleep(2)
    virtual.sleep(5)
    before = memory.steps.total()

    virtual.sleep(30)

    assert 12 == len(fleet.owners())
    assert (memory.steps.total() - before) / 30 <= 4


def test_a_sick_member_tries_again_when_its_helper_has_gone(fleet, virtual):
    fleet.fails = lambda id, number: id == "a"
    fleet.start("ab", 2)
    virtual.sleep(20)

    fleet.fails = lambda id, number: False
    fleet.members["b"].stop()
    virtual.sleep(3)

    assert {0: "a", 1: "a"} == fleet.owners()


def test_a_poison_shard_moves_no_other(fleet, virtual):
    fleet.start("abc", 6)
    virtual.sleep(5)

    fleet.fails = lambda id, number: number == 0
    callers = fleet.callers(40)

    assert ({0}, 2) == ({number for _, number in callers}, len(callers))
    assert {number: id for number, id in assign(6, list("abc")).items() if number} == fleet.owners()


@pytest.mark.parametrize("batch_s", [None, 2.0])
def test_a_shared_outage_leaves_even_shares(fleet, virtual, batch_s):
    fleet.batch_s = batch_s
    fleet.start("abc", 6)
    virtual.sleep(5)
    fleet.fails = lambda id, number: True
    virtual.sleep(30)

    fleet.fails = lambda id, number: False
    virtual.sleep(45)

    shares = {(id, number) for number, id in assign(6, list("abc")).items()}
    assert shares == (
        fleet.callers(10) if batch_s else {(id, number) for number, id in fleet.owners().items()}
    )


def test_a_call_without_an_error_ends_the_offer(fleet, virtual):
    fleet.batch_s, fleet.fails = 2.0, lambda id, number: id == "a"
    fleet.start("ab", 2)
    virtual.sleep(8)
    assert 2 == Counter(id for id, _ in set(fleet.calls))["b"]

    fleet.fails = lambda id, number: False
    virtual.sleep(20)

    assert {(id, number) for number, id in assign(2, ["a", "b"]).items()} == fleet.callers(10)


def test_a_call_that_lasts_ends_the_offer(fleet, virtual):
    fleet.fails = lambda id, number: True
    fleet.start("ab", 2)
    virtual.sleep(5)
    fleet.fails = lambda id, number: False
    virtual.sleep(35)

    fleet.fails = lambda id, number: id == "a"
    virtual.sleep(5)

    assert {0: "b", 1: "b"} == fleet.owners()  # only a member that offers nothing helps


def test_the_first_to_recover_does_not_help_a_member_that_still_pauses(fleet, virtual):
    fleet.fails = lambda id, number: True
    fleet.start("ab", 2)
    virtual.sleep(90)
    fleet.members["b"].stop()
    fleet.start("b", 2)  # so that its pauses are short, and those of the other member long
    virtual.sleep(5)

    fleet.fails = lambda id, number: False
    virtual.sleep(60)

    assert assign(2, ["a", "b"]) == fleet.owners()


@pytest.mark.slow
def test_a_call_that_is_slow_to_fail_does_not_end_the_offer(fleet, virtual):
    def work(id, shard):
        fleet.calls.append((id, shard.number))
        if not shard.lost.wait({"a": 50, "b": 60}[id]):
            raise TimeoutError

    fleet._work = work
    fleet.start("ab", 2)
    virtual.sleep(400)

    assert {(id, number) for number, id in assign(2, ["a", "b"]).items()} == fleet.callers(300)


def test_the_number_of_shards_is_recorded_again_after_the_store_has_lost_its_data(fleet, virtual, memory):
    fleet.start("ab", 4)
    virtual.sleep(3)
    memory.lose_all()
    virtual.sleep(10)

    fleet.start("c", 8)
    virtual.sleep(3)

    assert isinstance(fleet.members["c"].ran.exception(0), CountMismatchError)
    assert assign(4, ["a", "b"]) == fleet.owners()


def test_a_member_ends_if_the_number_was_changed_while_it_was_cut_off(fleet, virtual, memory):
    fleet.start("a", 4)
    virtual.sleep(3)
    virtual._hosts[-1].cut(20)
    virtual.sleep(15)
    memory.lose_records()  # as `forget` does, since no member is left

    fleet.start("b", 2)
    virtual.sleep(15)

    assert isinstance(fleet.members["a"].ran.exception(0), CountMismatchError)
    assert {0: "b", 1: "b"} == fleet.owners()


def test_stop_ends_the_wait_for_a_store_that_is_down(fleet, virtual, memory):
    memory.go_down(100)
    fleet.start("a", 1)
    virtual.sleep(1)

    assert fleet.members["a"].stop(3)


@pytest.mark.parametrize(
    ("options", "cut"), [({}, 2), ({"on_lost": "cancel"}, 2), ({"on_lost": "signal"}, 0)]
)
def test_on_lost_says_whether_a_move_cuts_a_step_short(virtual, memory, options, cut):
    steps = Counter()

    async def work(shard):
        while not shard.lost.is_set():
            steps[shard.number] += 1
            await asyncio.sleep(7)
            steps[shard.number] -= 1

    async def main():
        first = AsyncPartitioner("/s", 4, "a", client=memory.url, **options)
        running = asyncio.create_task(first.run(work))
        await asyncio.sleep(2)
        second = Partitioner("/s", 4, "b", client=memory.url)
        in_thread(second.run, lambda shard: shard.lost.wait())
        await asyncio.sleep(10)
        found = sum(steps[number] for number in second.owned()), len(second.owned())
        await first.stop()
        await running
        return second, found

    second, found = asyncio.run(main())
    second.stop()
    assert (cut, 2) == found


def test_a_wrong_on_lost_is_refused_at_once():
    with pytest.raises(ConfigError, match="on_lost"):
        AsyncPartitioner("/s", 1, on_lost="ignore")

"""The rounds of a double barrier, without any server: whatever happens, all members learn the same outcome."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zkcoord.recipes._double_barrier.rounds import MAX_PAST_ROUNDS, BarrierState


def test_the_last_one_to_come_begins_and_the_last_one_to_leave_ends():
    alive = {"a", "b"}
    state = BarrierState(2).after_enter("a", alive)
    assert state.after_enter("a", alive) is None
    assert not state.round_of("a")
    state = state.after_enter("b", alive)
    assert state.round_of("a")
    assert state.round_of("b")
    assert state.after_enter("c", {"a", "c"}) is None
    assert state.after_withdraw("a") is None

    state = state.after_leave("a", alive)
    assert state.after_leave("a", alive) is None
    assert state.outcome(1, "a") is None
    state = state.after_leave("b", alive)

    assert () == state.outcome(1, "a").missing
    assert (2, False, ()) == (state.round, state.inside, state.members)


def test_who_died_while_the_others_gathered_is_left_out():
    state = BarrierState(2).after_enter("a", {"a"})
    state = state.after_enter("b", {"b"})
    assert not state.inside
    assert ("b",) == state.members
    assert state.after_enter("c", {"b", "c"}).round_of("b")


def test_who_dies_inside_breaks_the_round_for_all():
    state = BarrierState(3, inside=True, members=("a", "b", "c"))
    assert ("b", "c") == state.after_leave("a", {"a"}).outcome(1, "a").missing
    state = state.after_leave("a", {"a", "b", "c"})
    # Who has come to leave may go.
    assert state.after_leave("b", {"b", "c"}).outcome(1, "a") is None
    assert ("c",) == state.after_leave("b", {"b"}).outcome(1, "a").missing
    assert ("b", "c") == state.after_break("a").outcome(1, "a").missing


def test_a_round_whose_members_all_died_is_ended_by_the_next_one_to_come():
    """Nobody ever ended it, and all who came later waited for ever."""
    state = BarrierState(2, inside=True, members=("a", "b"), left=("a",))
    assert state.after_enter("c", {"a", "c"}) is None
    state = state.after_enter("c", {"c"})
    assert ("b",) == state.outcome(1, "a").missing
    assert ("c",) == state.after_enter("c", {"c"}).members


def test_who_looks_only_when_its_round_is_broken_learns_of_it():
    state = BarrierState(2).after_enter("a", {"a"}).after_enter("b", {"a", "b"})
    state = state.after_leave("a", {"a"})
    assert ("b",) == state.broken_round_of("a").missing
    assert state.broken_round_of("c") is None


def test_outcomes_are_kept_for_a_while_and_a_forgotten_one_is_no_success():
    state = BarrierState(1)
    for number in range(1, MAX_PAST_ROUNDS + 2):
        state = state.after_enter("a", {"a"}).after_leave("a", {"a"})
        assert () == state.outcome(number, "a").missing

    assert state.outcome(1, "a").missing
    assert state == BarrierState.from_fields(json.loads(json.dumps(vars(state))))


@settings(deadline=None)
@given(st.integers(1, 4), st.lists(st.tuples(st.integers(0, 5), st.integers(0, 3)), max_size=60))
def test_all_members_of_a_round_learn_one_outcome(count, steps):
    state = BarrierState(count)
    alive, inside, learned = set(), {}, {}
    for who, what in steps:
        me = str(who)
        if me in inside:
            past = state.outcome(inside[me], me)
            if past is None:
                new = state.after_break(me) if what == 3 else state.after_leave(me, alive)
                if what == 2 and me not in state.left:
                    alive.discard(me)  # dies
                    del inside[me]
                    continue
                state = new or state
                past = state.outcome(inside[me], me)
            if past is not None:
                learned.setdefault(inside.pop(me), []).append(past.missing)
                alive.discard(me)
            continue
        alive.add(me)
        if what == 3:
            state = state.after_withdraw(me) or state
            if not state.round_of(me):
                alive.discard(me)
        else:
            state = state.after_enter(me, alive) or state
        for member in state.members if state.inside else ():
            if member in alive and member not in inside:
                inside[member] = state.round

    assert all(1 == len(set(outcomes)) for outcomes in learned.values())
    assert all(len(outcomes) <= count for outcomes in learned.values())
    assert all(len(outcomes) == count for outcomes in learned.values() if outcomes[0] == () and not inside)


def test_tickets_begin_a_round_only_when_enough_of_their_owners_are_alive():
    assert BarrierState(3).after_enter_by_node("a", {*"abc"}, {*"ab"}) is None
    assert BarrierState(3).after_enter_by_node("a", {*"ab"}, {*"abc"}) is None
    assert {*"abc"} == {*BarrierState(3).after_enter_by_node("a", {*"abcd"}, {*"bc"}).members}


def test_no_surplus_member_is_always_left_out():
    everyone = {*"abcdefghi"}
    rounds = [BarrierState(3, number).after_enter_by_node("a", everyone, everyone) for number in range(1, 41)]
    assert everyone == {member for state in rounds for member in state.members}


def test_a_leaver_that_times_out_blames_only_members_without_a_ticket():
    state = BarrierState(3, inside=True, members=("a", "b", "c"))
    assert ("c",) == state.after_break_by_node("a", {*"abx"}).outcome(1, "a").missing
    assert () == state.after_break_by_node("a", {*"abc"}).outcome(1, "a").missing


def test_living_leavers_of_the_round_form_a_chain():
    state = BarrierState(5, inside=True, members=(*"fedcb",))
    assert [None, "b", "e"] == [state.leaver_before(me, {*"abdef"}, {*"abcef"}) for me in "bef"]


class Model:
    """The record and the children of a barrier. Each step of a member is atomic, as the version check makes it."""

    def __init__(self, count):
        self.state = BarrierState(count)
        self.alive, self.entering, self.leaving = set(), set(), set()
        self.round_of, self.outcomes = {}, {}
        self.done, self.failed = set(), set()  # have asked to leave; have died or timed out

    def step(self, me, has_tickets, act):
        self.alive.add(me)
        state, number = self.state, self.round_of.get(me)
        if number and (past := state.outcome(number, me)):
            assert past.missing in (self.outcomes[number], ("?",))
            self.alive.remove(me)
        elif act == "die" or (act == "time out" and not number):
            self.write(state.after_withdraw(me) if act == "time out" else None)
            self.failed.add(me)
            self.alive.remove(me)
            self.entering.discard(me)
        elif act == "time out":
            self.failed.add(me)
            self.write(state.after_break_by_node(me, self.leaving) if has_tickets else state.after_break(me))
        elif not has_tickets:
            self.done |= {me} if number else set()
            self.write(state.after_leave(me, self.alive) if number else state.after_enter(me, self.alive))
        elif number:
            self.done.add(me)
            self.leaving.add(me)
            self.write(state.after_leave_by_node(me, self.alive, self.leaving))
            assert not (self.state.inside and {*state.members} <= self.done)
        else:
            self.entering.add(me)
            self.write(state.with_leavers(self.leaving).after_enter_by_node(me, self.alive, self.entering))
            waiters = self.alive & {*self.entering, *state.members}
            assert state.inside or self.state.inside or len(waiters) < state.count

    def write(self, new):
        old, new = self.state, new or self.state
        if new.inside and not old.inside:
            assert old.count == len(new.members) == len({*new.members} & self.alive - {*self.round_of})
            self.round_of |= dict.fromkeys(new.members, new.round)
            self.entering -= {*new.members}
        if old.inside and not new.inside:
            assert old.round not in self.outcomes
            missing = self.outcomes[old.round] = new.past[0].missing
            assert self.failed & {*old.members} if missing else self.done >= {*old.members}
        self.state = new


ACTS = st.sampled_from(["go on"] * 6 + ["die", "time out"])


@pytest.mark.slow
@pytest.mark.parametrize("with_tickets", [(), range(5), (0, 2, 4)], ids=["roll-call", "tickets", "mixed"])
@settings(deadline=None)
@given(st.integers(1, 4), st.lists(st.tuples(st.integers(0, 4), ACTS), min_size=30, max_size=80))
def test_a_round_begins_full_and_has_one_true_outcome_in_any_protocol(with_tickets, count, steps):
    model, ids = Model(count), {}
    for at, (process, act) in enumerate(steps):
        if ids.get(process) not in model.alive:
            ids[process] = f"{process}-{at}"
        model.step(ids[process], process in with_tickets, act)

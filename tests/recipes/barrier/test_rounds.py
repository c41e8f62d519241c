"""The rounds of a double barrier, without any server: whatever happens, all members learn the same outcome."""

from __future__ import annotations

import json

from hypothesis import given, settings
from hypothesis import strategies as st

from zkcoord.recipes.barrier import REMEMBERED, State


def test_the_last_one_to_come_begins_and_the_last_one_to_leave_ends():
    alive = {"a", "b"}
    state = State(2).entered("a", alive)
    assert state.entered("a", alive) is None
    assert not state.round_of("a")
    state = state.entered("b", alive)
    assert state.round_of("a")
    assert state.round_of("b")
    assert state.entered("c", {"a", "c"}) is None
    assert state.withdrawn("a") is None

    state = state.left_by("a", alive)
    assert state.left_by("a", alive) is None
    assert state.outcome(1, "a") is None
    state = state.left_by("b", alive)

    assert () == state.outcome(1, "a").missing
    assert (2, False, ()) == (state.round, state.inside, state.members)


def test_who_died_while_the_others_gathered_is_left_out():
    state = State(2).entered("a", {"a"})
    state = state.entered("b", {"b"})
    assert not state.inside
    assert ("b",) == state.members
    assert state.entered("c", {"b", "c"}).round_of("b")


def test_who_dies_inside_breaks_the_round_for_all():
    state = State(3, inside=True, members=("a", "b", "c"))
    assert ("b", "c") == state.left_by("a", {"a"}).outcome(1, "a").missing
    state = state.left_by("a", {"a", "b", "c"})
    # Who has come to leave may go.
    assert state.left_by("b", {"b", "c"}).outcome(1, "a") is None
    assert ("c",) == state.left_by("b", {"b"}).outcome(1, "a").missing
    assert ("b", "c") == state.broken_by("a").outcome(1, "a").missing


def test_a_round_whose_members_all_died_is_ended_by_the_next_one_to_come():
    """Nobody ever ended it, and all who came later waited for ever."""
    state = State(2, inside=True, members=("a", "b"), left=("a",))
    assert state.entered("c", {"a", "c"}) is None
    state = state.entered("c", {"c"})
    assert ("b",) == state.outcome(1, "a").missing
    assert ("c",) == state.entered("c", {"c"}).members


def test_who_looks_only_when_its_round_is_broken_learns_of_it():
    state = State(2).entered("a", {"a"}).entered("b", {"a", "b"})
    state = state.left_by("a", {"a"})
    assert ("b",) == state.broken_with("a").missing
    assert state.broken_with("c") is None


def test_outcomes_are_kept_for_a_while_and_a_forgotten_one_is_no_success():
    state = State(1)
    for number in range(1, REMEMBERED + 2):
        state = state.entered("a", {"a"}).left_by("a", {"a"})
        assert () == state.outcome(number, "a").missing

    assert state.outcome(1, "a").missing
    assert state == State.of(json.loads(json.dumps(vars(state))))


@settings(deadline=None)
@given(st.integers(1, 4), st.lists(st.tuples(st.integers(0, 5), st.integers(0, 3)), max_size=60))
def test_all_members_of_a_round_learn_one_outcome(count, steps):
    state = State(count)
    alive, inside, learned = set(), {}, {}
    for who, what in steps:
        me = str(who)
        if me in inside:
            past = state.outcome(inside[me], me)
            if past is None:
                new = state.broken_by(me) if what == 3 else state.left_by(me, alive)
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
            state = state.withdrawn(me) or state
            if not state.round_of(me):
                alive.discard(me)
        else:
            state = state.entered(me, alive) or state
        for member in state.members if state.inside else ():
            if member in alive and member not in inside:
                inside[member] = state.round

    assert all(1 == len(set(outcomes)) for outcomes in learned.values())
    assert all(len(outcomes) <= count for outcomes in learned.values())
    assert all(len(outcomes) == count for outcomes in learned.values() if outcomes[0] == () and not inside)

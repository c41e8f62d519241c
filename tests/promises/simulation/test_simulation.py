"""
The real engine in virtual time, under whatever a seed comes up with.

A failing seed is shrunk and printed as a schedule. ``python -m tests.tools.full simulation --count N`` plays any number
of them.
"""

import logging
import os
from collections.abc import Callable, Iterator

import pytest

from tests.promises.simulation.assumptions import ASSUMPTIONS
from tests.promises.simulation.simulated.draw import draw_stalling
from tests.promises.simulation.simulated.plan import Plan
from tests.promises.simulation.simulated.run import FEW, explain, fault_of, plan_of, run
from tests.promises.simulation.simulated.tolerated import draw_silent_follower, draw_tolerated
from tests.promises.simulation.simulated.world import play
from tests.promises.simulation.wasteful_rules import WASTEFUL
from tests.promises.simulation.weaker_rules import WEAKER, FromTheCreateAlone
from tests.support.samples.seeds import SEED
from zkcoord._core.deadline import SessionDeadline
from zkcoord._stores.zookeeper.session import acquire, join_limit, queue_caches, session
from zkcoord._stores.zookeeper.session.queue_caches import QueueCaches

#: The same ones in each ordinary run, so that a red run is the fault of the change; mutants get more.
COUNT = int(os.environ.get("ZKCOORD_SIMULATION_SEEDS", "1000"))


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("make", "count"),
    [
        pytest.param(make, count, marks=[pytest.mark.system] * (count > FEW))  # it starts processes then
        for make, count in ((plan_of, COUNT), (draw_tolerated, COUNT // 4), (draw_stalling, COUNT // 4))
    ],
    ids=["any faults", "tolerated faults", "stalls and ended waits"],
)
def test_no_schedule_breaks_a_promise(make: Callable[[int], Plan], count: int) -> None:
    for _, failing in run(SEED, count, make):
        for seed in failing:
            pytest.fail(explain(make(seed)))


@pytest.mark.parametrize("weaken", WASTEFUL, ids=lambda weaken: weaken.__name__)
def test_every_wasteful_rule_is_found_to_lose_a_lock_without_need(weaken, monkeypatch) -> None:
    plans = map(draw_silent_follower, range(WASTEFUL[weaken], WASTEFUL[weaken] + 1000))
    with monkeypatch.context() as patch:
        weaken(patch)
        plan = next(plan for plan in plans if (fault_of(plan) or "").startswith("needless loss"))

    assert fault_of(plan) is None


def two_holders(make: Callable[[int], Plan], first: int) -> Plan:
    """The first plan from this seed on in which two clients hold a lock."""
    plans = map(make, range(first, first + 500))
    return next(plan for plan in plans if "all hold /a" in (fault_of(plan) or ""))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("rule", WEAKER, ids=lambda rule: rule.__name__)
def test_every_weaker_deadline_rule_is_found_unsafe(
    rule: type[SessionDeadline], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "SessionDeadline", rule)

    two_holders(*WEAKER[rule])


@pytest.mark.timeout(300)
@pytest.mark.parametrize("beyond", ASSUMPTIONS, ids=lambda beyond: beyond.__name__)
def test_the_rule_needs_each_of_its_assumptions(beyond: Callable[[int], Plan]) -> None:
    two_holders(beyond, ASSUMPTIONS[beyond])


def test_a_failing_schedule_is_shrunk_and_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "SessionDeadline", FromTheCreateAlone)
    plan = two_holders(*WEAKER[FromTheCreateAlone])

    text = explain(plan)

    assert f"seed {plan.seed}" in text
    assert "all hold /a" in text.splitlines()[0]
    assert "*** " in text
    assert text.count("Round(") == 2  # the one that waits does so once
    assert text.count("Disturbance(") <= 3


def test_schedules_are_the_same_each_time() -> None:
    for seed in range(8):
        assert play(plan_of(seed)).log == play(plan_of(seed)).log


@pytest.mark.slow
def test_schedules_are_worth_playing() -> None:
    """Most have grants and disturbances that struck, and grants are lost in many."""
    worlds = [play(plan_of(seed)) for seed in range(80)]

    assert sum(world.grants for world in worlds) > 50
    assert sum("***" in "".join(world.log) for world in worlds) > 50
    assert sum("lost (deadline)" in "".join(world.log) for world in worlds) > 25


@pytest.mark.slow
def test_schedules_with_stalls_are_worth_playing() -> None:
    logs = ["\n".join(play(draw_stalling(seed)).log) for seed in range(40)]

    for event in ("lost (max_check_interval)", "releases", "has its until set"):
        assert sum(event in log for log in logs) > 10


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_no_schedule_breaks_a_promise_if_each_queue_counts_as_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its waiters then decide by their session's copy of the queue."""

    class AlwaysCrowded(int):
        def __lt__(self, acquires):
            return True

    asked, ask = [], QueueCaches.request_list
    monkeypatch.setattr(QueueCaches, "request_list", lambda *arguments: asked.append(ask(*arguments)))
    monkeypatch.setattr(acquire, "MAX_JOINING_THREADS", AlwaysCrowded(acquire.MAX_JOINING_THREADS))
    monkeypatch.setattr(join_limit, "LONG_QUEUE", -1)
    monkeypatch.setattr(join_limit.LocalContenders, "is_queue_long", True)
    monkeypatch.setattr(queue_caches, "_NAMES_PER_WATCH", 0)

    for plan in map(plan_of, range(SEED, SEED + COUNT // 2)):
        if plan.kind in ("semaphore", "read/write") and fault_of(plan):
            pytest.fail(explain(plan))

    assert asked

"""What the deadline rule assumes, each turned past that: schedules in which two holders must then be found."""

from collections.abc import Callable
from dataclasses import replace
from random import Random

from tests.promises.simulation.simulated.draw import (
    busy,
    draw_deserted,
    draw_late_ping,
    draw_shortened,
    draw_worst,
)
from tests.promises.simulation.simulated.plan import Disturbance, Limits, Plan


def clocks_run_apart(seed: int) -> Plan:
    """By a third; the margin is a fiftieth."""
    return replace(draw_worst(seed), drifts=(-0.3, 0.0))


def late_pings(seed: int) -> Plan:
    """The leader pings every two ticks or so instead of every half."""
    return replace(busy(draw_worst(seed)), limits=Limits(late_ping=5.0))


def long_tick(seed: int) -> Plan:
    """The tick is twice ZooKeeper's default, and the client is not told."""
    return replace(busy(draw_worst(seed, (6.0,))), is_tick_stated=False)


def slow_catching_up(seed: int) -> Plan:
    """After a pause the leader's pings go out 0.4 s later than its answers."""
    plan = draw_late_ping(seed)
    _, hurry, cut, *_ = plan.disturbances
    pause = replace(plan.disturbances[0], what="pause_leader")
    cut = replace(cut, after_s=pause.after_s + pause.length_s + 0.3)
    return replace(plan, disturbances=(pause, hurry, cut), limits=Limits(catch_up_s=0.4))


def lost_notes(seed: int) -> Plan:
    """A follower mostly forgets whom it has heard from."""
    return replace(draw_worst(seed), limits=Limits(lost_notes=0.9))


def two_majorities(seed: int) -> Plan:
    """A leader that the others have deserted goes on committing."""
    return replace(draw_deserted(seed), limits=Limits(has_two_majorities=True))


def observer_master(seed: int) -> Plan:
    """Observers report to a follower, which is cut off before it has passed a report on."""
    plan, random = draw_worst(seed), Random(seed)
    pause = Disturbance(
        "pause", 0, random.uniform(0.5, 1) * plan.timeout_s, random.uniform(0.3, 0.6) * plan.timeout_s
    )
    cut_after = 0.53 * plan.tick_s + random.uniform(
        0.15, 0.25
    )  # the length of a chain, and a few answers more
    cut = Disturbance("cut_server_off", 0, cut_after, 2 * plan.timeout_s, "resumption")
    return busy(replace(plan, disturbances=(pause, cut), limits=Limits(has_observer_master=True)))


def late_news_of_a_shorter_time(seed: int) -> Plan:
    """The holder is paused between its Connect and the answer that grants less time."""
    plan = draw_shortened(seed)
    shortened = plan.disturbances[0]
    pause = Disturbance("pause", 0, 0.001, 0.9 * plan.timeout_s, "attempt", shortened.after_s)
    return replace(plan, disturbances=(shortened, pause))


#: Each with a seed from which on one of the next plans has two holders.
ASSUMPTIONS: dict[Callable[[int], Plan], int] = {
    clocks_run_apart: 11,
    late_pings: 98,
    long_tick: 55,
    slow_catching_up: 36,
    lost_notes: 21,
    two_majorities: 37,
    observer_master: 7,
    late_news_of_a_shorter_time: 0,
}

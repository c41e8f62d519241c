"""Plans whose faults stay within what ``docs/concepts/session-loss.md`` tolerates: no grant may be lost."""

from dataclasses import replace
from random import Random

from tests.promises.simulation.simulated.draw import DEFAULT_TICK_S, draw
from tests.promises.simulation.simulated.plan import Disturbance, Plan

#: The usual tick.
TICK_S = 2.0

#: Faults of one follower, or of the connection to it. They may last for ever; two session timeouts stand for that.
OF_ONE_SERVER = (
    "freeze_server",
    "stop_server",
    "cut_server_off",
    "stall_from_leader",
    "stall_to_leader",
    "cut_connection",
    "stall_connection",
    "stall_requests",
    "stall_answers",
)

#: Faults against which no other server helps, and for how long they may last at each session timeout.
STANDSTILLS = ("pause", "pause_leader", "elect")
STANDSTILL_S = {4.0: 1.0, 6.0: 2.0, 10.0: 5.0, 15.0: 7.5, 20.0: 10.0, 30.0: 15.0}

TOLERATED = (*OF_ONE_SERVER, *STANDSTILLS)


def draw_tolerated(seed: int, faults: tuple[str, ...] = (*TOLERATED, "freeze_server")) -> Plan:
    """Return a plan with up to two tolerated faults, and a session timeout of calm between them."""
    plan, random = draw(seed), Random(f"tolerated {seed}")
    timeout_s = random.choice(tuple(STANDSTILL_S))
    since = random.choice(("grant", "grant", "start"))
    idle_s = random.choice((0.0, random.uniform(0, 1.5) * timeout_s))
    at = random.choice((0.03, timeout_s)) * random.random() + (idle_s if since == "start" else 0.0)
    disturbances, hold_s = [], 1.5 * timeout_s
    for _ in range(random.choice((0, 1, 1, 1, 1, 1, 1, 2))):
        what = random.choice(faults)
        longest_s = STANDSTILL_S[timeout_s] if what in STANDSTILLS else 2 * timeout_s
        length_s = longest_s * random.choice((1.0, random.random(), random.random() / 4))
        disturbances.append(Disturbance(what, 0, at, length_s, since))
        hold_s = at + 1.1 * timeout_s
        at += length_s + timeout_s
    holds = replace(plan.rounds[0][0], pause_s=idle_s, hold_s=hold_s, timeout_s=None, is_try=False)
    others = tuple((replace(first, pause_s=idle_s + first.pause_s),) for first, *_ in plan.rounds[1:])
    return replace(
        plan,
        tick_s=random.choice([tick_s for tick_s in (TICK_S, DEFAULT_TICK_S) if 2 * tick_s <= timeout_s]),
        timeout_s=timeout_s,
        rounds=((holds,), *others),
        disturbances=tuple(disturbances),
        lists_servers=True,
        is_tolerated=True,
    )


def draw_silent_follower(seed: int) -> Plan:
    """Return a plan in which nothing goes wrong but that a client's server is frozen."""
    return draw_tolerated(seed, ("freeze_server",))

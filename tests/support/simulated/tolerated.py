"""Plans whose faults stay within what ``docs/concepts/session-loss.md`` says is tolerated: no grant may be lost."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from tests.support.simulated.draw import draw
from tests.support.simulated.plan import Disturbance, Plan

#: The usual tick, and session timeouts for it.
TICK_S = 2.0
TIMEOUTS_S = (4.0, 6.0, 10.0, 15.0, 30.0)

#: Each fault with its greatest length, in session timeouts. One that outlasts a session could last for ever.
TOLERATED = {
    "freeze_server": 2.0,
    "stop_server": 2.0,
    "stall_connection": 2.0,
    "stall_requests": 2.0,
    "stall_answers": 2.0,
    "cut_server_off": 2.0,
    "stall_from_leader": 2.0,
    "stall_to_leader": 2.0,
    "cut_connection": 0.0,
    "pause": 0.25,
    "pause_leader": 0.25,
    "elect": 0.25,
}


def draw_tolerated(seed: int, faults: tuple[str, ...] = (*TOLERATED, "freeze_server")) -> Plan:
    """Return a plan with up to two tolerated faults, and a session timeout of calm between them."""
    plan, random = draw(seed), Random(f"tolerated {seed}")
    timeout_s = random.choice(TIMEOUTS_S)
    since = random.choice(("grant", "grant", "start"))
    idle_s = random.choice((0.0, random.uniform(0, 1.5) * timeout_s))
    at = random.choice((0.03, timeout_s)) * random.random() + (idle_s if since == "start" else 0.0)
    disturbances, hold_s = [], 1.5 * timeout_s
    for _ in range(random.choice((0, 1, 1, 1, 1, 1, 1, 2))):
        what = random.choice(faults)
        length_s = TOLERATED[what] * timeout_s * random.choice((1.0, random.random(), random.random() / 4))
        disturbances.append(Disturbance(what, 0, at, length_s, since))
        hold_s = at + 1.1 * timeout_s
        at += length_s + timeout_s
    holds = replace(plan.rounds[0][0], pause_s=idle_s, hold_s=hold_s, timeout_s=None, is_try=False)
    others = tuple((replace(first, pause_s=idle_s + first.pause_s),) for first, *_ in plan.rounds[1:])
    return replace(
        plan,
        tick_s=TICK_S,
        timeout_s=timeout_s,
        rounds=((holds,), *others),
        disturbances=tuple(disturbances),
        lists_servers=True,
        is_tolerated=True,
    )


def draw_silent_follower(seed: int) -> Plan:
    """Return a plan in which nothing goes wrong but that a client's server is frozen."""
    return draw_tolerated(seed, ("freeze_server",))

"""Plans drawn from seeds: who acquires what, and what goes wrong when."""

from dataclasses import replace
from random import Random

from tests.promises.simulation.simulated.plan import LIMIT, Disturbance, Plan, Round

#: Odds of each kind of lock.
KINDS = ("lock",) * 5 + ("read/write",) * 2 + ("semaphore",) * 2 + ("multi",) * 2

#: Faults at random moments, each with its usual length in session times.
FAULTS = {
    "cut_connection": (0.0, 0.0),
    "stall_connection": (0.05, 1.5),
    "stall_requests": (0.05, 1.0),
    "stall_answers": (0.05, 1.0),
    "cut_server_off": (0.1, 2.5),
    "stall_from_leader": (0.05, 1.0),
    "stall_to_leader": (0.05, 2.5),
    "pause_leader": (0.05, 1.0),
    "delay_ends": (0.05, 1.0),
    "stop_server": (0.05, 1.0),
    "elect": (0.05, 0.5),
    "desert": (0.3, 3.0),
    "pause": (0.05, 2.0),
    "cancel": (0.0, 0.0),
    "interrupt": (0.0, 0.0),
    "delete_by_hand": (0.0, 0.0),
    "end_session": (0.0, 0.0),
}

#: The tick of a server without ``tickTime``, which is the longest that a client need not be told.
DEFAULT_TICK_S = 3.0

TICKS_S = (0.5, 2.0, DEFAULT_TICK_S)

#: The fastest that clocks run apart: one part in a thousand, ten times a bad quartz.
MOST_DRIFT = 0.001


def draw(seed: int) -> Plan:
    """Return the plan of a seed."""
    random = Random(seed)
    tick_s = random.choice(TICKS_S)
    timeout_s = tick_s * random.choice((2, 2, 3, 5, 8))
    kind = random.choice(KINDS)
    count = random.choice((2, 2, 3))
    rounds = tuple(
        tuple(_round(random, kind, timeout_s) for _ in range(random.randint(1, 3))) for _ in range(count)
    )
    disturbances: list[Disturbance] = []
    for _ in range(random.choice((0, 1, 1, 2, 2, 3))):
        if random.random() < 0.5:
            disturbances += _worst_moment(random, count, timeout_s)
        else:
            what = random.choice(tuple(FAULTS))
            length = random.uniform(*FAULTS[what]) * timeout_s
            disturbances.append(
                Disturbance(what, random.randrange(count), random.uniform(0, 1) * timeout_s, length)
            )
    return Plan(
        seed,
        tick_s,
        timeout_s,
        kind,
        _drifts(random, count),
        rounds,
        tuple(disturbances),
        is_tick_stated=random.random() < 0.5,
        is_together=kind == "lock" and random.random() < 0.3,
    )


def draw_stalling(seed: int) -> Plan:
    """Return a plan whose holders stall for about their ``max_check_interval``, and whose waits ``until=`` ends."""
    plan = draw(seed)
    random = Random(f"stalling {seed}")
    rounds = tuple(tuple(_stalling(random, each, plan.timeout_s) for each in own) for own in plan.rounds)
    return replace(plan, rounds=rounds)


def _stalling(random: Random, what: Round, timeout_s: float) -> Round:
    interval_s = random.uniform(0.02, 0.4) * timeout_s
    stalls_s = tuple(
        interval_s + random.choice((1e-5, 0.005, 0.5 * interval_s)) * random.uniform(-1, 0.5)
        for _ in range(random.randint(0, 4))
    )
    # During one of the first requests, or at any time of a wait.
    until_s = random.choice((None, random.uniform(0, 0.05), random.uniform(0, 1) * timeout_s))
    hold_s = sum(stalls_s) + random.uniform(0, 2) * interval_s
    return replace(what, hold_s=hold_s, max_check_interval_s=interval_s, stalls_s=stalls_s, until_s=until_s)


def busy(plan: Plan) -> Plan:
    """The first client's session proves all the time that it lives, so that its proof is as new as can be."""
    hurry = Disturbance("hurry", 0, 0.1, 3 * plan.timeout_s)
    return replace(plan, disturbances=(*plan.disturbances, hurry), is_tick_stated=True)


def draw_shortened(seed: int) -> Plan:
    """Return a plan in which a holder's server is restarted and grants less, and is then cut off."""
    plan, random = draw_worst(seed), Random(seed)
    shortened = Disturbance("shorten_sessions", 0, 0.3 * plan.timeout_s, random.uniform(0.0, 0.1))
    cut = Disturbance(
        "cut_server_off", 0, random.uniform(0.1, 1) * plan.timeout_s, 3 * plan.timeout_s, "connection", 0.1
    )
    return replace(plan, disturbances=(shortened, cut))


def draw_deserted(seed: int) -> Plan:
    """Return a plan in which the others desert a holder's server, and the holder reconnects again and again."""
    plan, random = draw_worst(seed), Random(seed)
    begin = random.uniform(0.2, 1) * plan.timeout_s
    cuts = [
        Disturbance("cut_connection", 0, begin + random.uniform(0.2, 2) * plan.timeout_s, 0.0)
        for _ in range(4)
    ]
    desert = Disturbance("desert", 0, begin, 3 * plan.timeout_s)
    return replace(plan, disturbances=(desert, *cuts))


def draw_late_ping(seed: int) -> Plan:
    """Return a plan in which the leader's pings to a holder's server are late, and that is cut off just then."""
    plan = draw_worst(seed, (2.0, DEFAULT_TICK_S))  # with shorter ticks the margin covers it
    random = Random(seed)
    first = random.choice(("stall_from_leader", "pause_leader", "pause_leader", "pause_leader"))
    disturbances = tuple(_late_ping(random, first, plan.tick_s, plan.timeout_s))
    (holds,), (waits,) = plan.rounds
    holds, waits = replace(holds, pause_s=0.0), replace(waits, pause_s=0.1)
    is_stated = plan.tick_s != DEFAULT_TICK_S  # either way, K is as short as it may be
    return replace(plan, rounds=((holds,), (waits,)), disturbances=disturbances, is_tick_stated=is_stated)


def draw_worst(seed: int, ticks_s: tuple[float, ...] = TICKS_S) -> Plan:
    """Return a plan in which a holder's server is cut off at a bad moment while somebody else waits."""
    random = Random(seed)
    tick_s = random.choice(ticks_s)
    timeout_s = tick_s * random.choice((2, 2, 3, 5, 8))
    # The holder is cut off within 1.4 session times. Until it expires somebody must wait, and no longer than that.
    holds = Round(random.uniform(0, 0.1) * timeout_s, ("/a",), "lock", 1, None, 2.4 * timeout_s)
    waits = Round(random.uniform(0.4, 1.0) * timeout_s, ("/a",), "lock", 1, None, 0.1)
    return Plan(
        seed,
        tick_s,
        timeout_s,
        "lock",
        _drifts(random, 2),
        ((holds,), (waits,)),
        tuple(_worst_moment(random, 1, timeout_s)),
        is_tick_stated=random.random() < 0.5,
    )


def _drifts(random: Random, count: int) -> tuple[float, ...]:
    return tuple(random.uniform(-MOST_DRIFT, MOST_DRIFT) for _ in range(count))


def _round(random: Random, kind: str, timeout_s: float) -> Round:
    sides = {"lock": "lock", "multi": "lock", "semaphore": "permits"}
    paths = random.choice((("/a",), ("/b",), ("/a", "/b"))) if kind == "multi" else ("/a",)
    side = sides.get(kind) or random.choice(("read", "read", "write"))
    then = {"read": "upgrade", "write": "downgrade"}.get(side, "") if random.random() < 0.4 else ""
    return Round(
        pause_s=random.choice((0.0, random.uniform(0, 0.1), random.uniform(0, 0.3) * timeout_s)),
        paths=paths,
        side=side,
        weight=random.randint(1, LIMIT) if kind == "semaphore" else 1,
        timeout_s=random.choice((None, None, random.uniform(0.01, 1.5) * timeout_s)),
        hold_s=random.choice((random.uniform(0, 0.1), random.uniform(0.1, 1.2) * timeout_s)),
        is_try=random.random() < 0.1,
        then=then,
    )


def _late_ping(random: Random, first: str, tick_s: float, timeout_s: float) -> list[Disturbance]:
    begin = random.uniform(0.2, 1) * timeout_s
    length = min(random.uniform(0.3, 0.6) * timeout_s, 3.9 * tick_s)
    # Before the answers to the late pings have arrived, but after those to what was asked before.
    cut_after = random.uniform(-0.01, 0.0) if first == "stall_from_leader" else random.uniform(0.04, 0.09)
    cut = random.choice(("stall_to_leader", "cut_server_off"))
    found = [
        Disturbance(first, 0, begin, length),
        Disturbance("hurry", 0, begin + length - 0.1, 0.3),
        Disturbance(cut, 0, begin + length + cut_after, random.uniform(1.5, 2.5) * timeout_s),
    ]
    if random.random() < 0.2:
        found.append(Disturbance("delay_ends", 0, begin + length, random.uniform(0.5, 1.5) * timeout_s))
    return found


def _worst_moment(random: Random, count: int, timeout_s: float) -> list[Disturbance]:
    """A cut-off follower just when the holder's proof of life is weakest."""
    who = random.randrange(count)
    how = random.choice(("cut_server_off", "cut_server_off", "desert"))
    cut = Disturbance(how, who, _soon(random, timeout_s), random.uniform(1.5, 2.5) * timeout_s)
    begin = random.uniform(0, 0.5) * timeout_s
    weakness = random.choice(
        (
            "pause",
            "stall_requests",
            "stall_answers",
            "late_answer",
            "stall_connection",
            "cut_connection",
            "grant",
        )
    )
    if weakness == "grant":  # after idling, or after a long wait
        return [Disturbance(cut.what, who, cut.after_s, cut.length_s, "grant", begin)]
    length = random.uniform(0.3, 0.64) * timeout_s
    if weakness == "late_answer":  # and nothing is sent between it and the last proof
        halves = (length * 0.6, random.uniform(0.25, 0.4) * timeout_s)
        stall = Disturbance("stall_answers", who, begin, halves[0])
        pause = Disturbance("pause", who, begin + halves[0] + random.uniform(0.0, 0.05), halves[1])
        return [stall, pause, Disturbance(cut.what, who, cut.after_s, cut.length_s, "resumption", begin)]
    first = Disturbance(weakness, who, begin, length)
    if weakness == "pause":
        return [first, Disturbance(cut.what, who, cut.after_s, cut.length_s, "resumption", begin)]
    if weakness == "cut_connection":
        return [first, Disturbance(cut.what, who, cut.after_s, cut.length_s, "connection", begin)]
    return [first, Disturbance(cut.what, who, begin + length + cut.after_s, cut.length_s)]


def _soon(random: Random, timeout_s: float) -> float:
    return random.choice((random.uniform(0.0, 0.03), random.uniform(0.0, 0.2) * timeout_s))

"""What a schedule is, as data: who acquires what when, and what goes wrong; and how to make a failing one smaller."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from zkcoord._core.names import EXCLUSIVE, READ, WRITE, Rule, semaphore_rule
from zkcoord._lock.spec import Spec

#: A semaphore's permits.
LIMIT = 3


@dataclass(frozen=True)
class Round:
    """
    One acquire of a client.

    Attributes:
        pause_s: after how long.
        side: "lock", "read", "write" or "permits".
        timeout_s: None = for ever.
        hold_s: for how long it is held.
        then: "downgrade" a writer takes the read lock as well, half-way, and gives the write lock back; "upgrade" a
            reader tries to become the writer.
        max_check_interval_s: the lock's option.
        stalls_s: how long the holder stalls before each of its checks.
        until_s: after how long the event of the acquire's ``until=`` is set; None = it has none.
    """

    pause_s: float
    paths: tuple[str, ...]
    side: str
    weight: int
    timeout_s: float | None
    hold_s: float
    is_try: bool = False
    then: str = ""
    max_check_interval_s: float | None = None
    stalls_s: tuple[float, ...] = ()
    until_s: float | None = None


@dataclass(frozen=True)
class Disturbance:
    """
    Something goes wrong.

    Attributes:
        what: a method of `World`.
        who: the client it happens to, or whose server it happens to.
        after_s: when; from the beginning, or from `since`.
        since: "start", or the first "grant", "resumption", "attempt" to connect or "connection" of this client at or
            after `from_s`.
    """

    what: str
    who: int
    after_s: float
    length_s: float
    since: str = "start"
    from_s: float = 0.0


@dataclass(frozen=True)
class Limits:
    """
    What the deadline rule assumes of the servers, besides clocks that run at the same rate (`Plan.drifts`).

    Attributes:
        late_ping: by what part of half a tick the leader's pings are late at most.
        catch_up_s: after a pause the leader has done its overdue work by then.
        lost_notes: how often a follower forgets whom it has heard from.
        has_two_majorities: a leader that was deserted still commits writes.
        has_observer_master: one server is an observer that gets everything from another one.
    """

    late_ping: float = 0.04
    catch_up_s: float = 0.09
    lost_notes: float = 0.0
    has_two_majorities: bool = False
    has_observer_master: bool = False


@dataclass(frozen=True)
class Plan:
    """
    One schedule. Delays come from `seed`, all else is here.

    Attributes:
        is_together: the clients are threads of one process, on one session.
        lists_servers: the clients have an address for each server; else one that leads to any of them.
        is_tolerated: the manual says that its faults cost no lock.
    """

    seed: int
    tick_s: float
    timeout_s: float
    kind: str
    drifts: tuple[float, ...]
    rounds: tuple[tuple[Round, ...], ...]
    disturbances: tuple[Disturbance, ...]
    is_tick_stated: bool = False
    limits: Limits = Limits()
    is_together: bool = False
    lists_servers: bool = False
    is_tolerated: bool = False

    def __str__(self) -> str:
        lines = [
            f"seed {self.seed}: {self.kind}, tick {self.tick_s} s, session {self.timeout_s} s, drifts {self.drifts}"
        ]
        for number, rounds in enumerate(self.rounds):
            lines += [f"  client {number}: {each}" for each in rounds]
        lines += [f"  {each}" for each in self.disturbances]
        return "\n".join(lines)


def rule_of(what: Round) -> Rule:
    """Return the rule by which a round's members queue."""
    if what.side == "permits":
        return semaphore_rule(what.weight, LIMIT)
    return {"lock": EXCLUSIVE, "read": READ, "write": WRITE}[what.side]["curator"]


def spec_of(what: Round) -> Spec:
    """Return what the lock object of a round would describe."""
    sibling = {"read": "write", "write": "read"}.get(what.side)
    path, *more = what.paths
    return Spec(
        path=path,
        rule=rule_of(what),
        timeout_s=what.timeout_s,
        is_reentrant=True,
        owner=None,
        label=None,
        acl=None,
        sibling=None if sibling is None else rule_of(replace(what, side=sibling)).marker,
        more=tuple((path, rule_of(what)) for path in more),
        max_check_interval_s=what.max_check_interval_s,
    )


def smaller(plan: Plan) -> Iterator[Plan]:
    """Yield plans with one thing less."""
    for index in range(len(plan.disturbances)):
        yield replace(plan, disturbances=plan.disturbances[:index] + plan.disturbances[index + 1 :])
    for client, rounds in enumerate(plan.rounds):
        for index in range(len(rounds)):
            fewer = rounds[:index] + rounds[index + 1 :]
            yield replace(plan, rounds=(*plan.rounds[:client], fewer, *plan.rounds[client + 1 :]))
    if any(plan.drifts):
        yield replace(plan, drifts=(0.0,) * len(plan.drifts))


def shrink(plan: Plan, fails: Callable[[Plan], bool], most: int = 300) -> Plan:
    """Remove what a failure does not need, in at most `most` tries."""
    tries = 0
    is_smaller = True
    while is_smaller:
        is_smaller = False
        for candidate in smaller(plan):
            tries += 1
            if tries > most:
                return plan
            if fails(candidate):
                plan, is_smaller = candidate, True
                break
    return plan

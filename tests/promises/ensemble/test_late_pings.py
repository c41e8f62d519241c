"""
The leader's pings reach a holder's follower late, and right then the leader stops hearing from it.

zkcoord's first deadline rule failed like this, and has to fail here still: so one sees that the test can see.
"""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import count, cycle

import pytest

from tests.promises.ensemble.conftest import started
from tests.promises.simulation.weaker_rules import AReadAndAWrite, TheFirstTimeGranted
from tests.support.checks import margins
from tests.support.faults.cut_scenarios import Outcome
from tests.support.faults.sessions import Background
from tests.support.samples.seeds import SEED
from tests.support.servers.ensemble import Ensemble, Member
from zkcoord import Coordinator, Status, ZkCoordError, ZkLock
from zkcoord._core.deadline import SessionDeadline
from zkcoord._stores.zookeeper.session import session

pytestmark = pytest.mark.timing

SESSIONS_S = (4.0, 6.0, 10.0, 15.0)

#: Holders of each session time under one attack, and attacks.
HOLDERS = 5
RUNS = int(os.environ.get("ZKCOORD_LATE_PINGS", "0"))

#: For so long the leader is silent. Holders of a session of 4 s give up after 2 s, and clients leave after 2.7 s.
STALL_S = 1.9


def stalled(ensemble: Ensemble, follower: Member, seconds: float) -> AbstractContextManager[None]:
    """A one-sided stall."""
    return ensemble.pings_late(follower, seconds)


@contextmanager
def paused(ensemble: Ensemble, follower: Member, seconds: float) -> Iterator[None]:
    """The leader stands still."""
    leader = ensemble.leader()
    with leader.paused():
        time.sleep(seconds)
    with ensemble.cut_off(follower):
        yield


@contextmanager
def restarted(ensemble: Ensemble, follower: Member, _: float) -> Iterator[None]:
    """The follower is restarted and then grants 4 s."""
    follower.configure(maxSessionTimeout="4000")
    follower.kill()
    follower.start()
    try:
        time.sleep(2.0)  # until the holders are back
        with ensemble.cut_off(follower):
            yield
    finally:
        follower.configure(maxSessionTimeout="40000")
        follower.kill()
        follower.start()


ATTACKS: dict[str, Callable[[Ensemble, Member, float], AbstractContextManager[None]]] = {
    "late pings": stalled,
    "leader paused": paused,
    "restarted": restarted,
}


class AReadAndALateWrite(AReadAndAWrite):
    """
    With heartbeats a little over K apart, so that one can be sent late in the stall: none follows an unanswered one.

    Each session has a pace of its own, so that they are not all in step.
    """

    _extras_s = cycle((0.05, 0.1, 0.15, 0.2, 0.25, 0.3, 0.35))

    def connected(self, sent: float | None, timeout_s: float = float("inf")) -> None:
        super().connected(sent, timeout_s)
        self.heartbeat_s = self._report_gap_s + next(self._extras_s)


#: The attack in which a rule fails. In the second one tenths of a second decide: it may take several tries.
WEAKER = [
    ("restarted", TheFirstTimeGranted, (30.0,)),  # longer than a busy machine takes to restart a server
    ("late pings", AReadAndALateWrite, (4.0, 4.2, 4.4, 4.6, 4.8)),  # one of them ends right after a tick
]


def attack(
    ensemble: Ensemble,
    name: str,
    root: str,
    sessions_s: tuple[float, ...],
    holders: int,
    stall_s: float,
) -> list[Outcome]:
    """Attack some holders at once; a rival waits for each of their locks."""
    ensemble.wait_until_serving()
    follower, done = ensemble.followers()[0], threading.Event()
    with ExitStack() as cleanup:
        rival = cleanup.enter_context(Coordinator(ensemble.leader().hosts))

        def hold(session_s: float, number: int) -> Outcome:
            path = f"{root}/{session_s:g}-{number}"
            with Coordinator(follower.hosts, session_timeout=session_s) as mine:
                grant = ZkLock(path, client=mine, owner="holder").acquire(timeout=20.0)
                lost_at: list[float] = []
                grant.on_lost(lambda grant, reason: lost_at.append(time.monotonic()))
                taking = Background(
                    lambda: ZkLock(path, client=rival, owner="rival").acquire(timeout=session_s + 60.0)
                )
                ready.wait(60.0)
                for turn in count():
                    if taking.is_done:
                        break
                    if not turn % 4 and grant.status is not Status.LOST:
                        Background(grant.verify)  # a write; mostly it reads
                    with suppress(ZkCoordError):
                        ZkLock(path, client=mine).queue(timeout=0.05)
                    done.wait(0.02)
                still_held_s = grant.remaining()
                taking.result(1.0).release()
                lost = lost_at[0] if lost_at else taking.at + still_held_s
                return Outcome(name, session_s, taking.at - lost, bool(lost_at) and lost < cut_at, 0.0)

        cut_at = float("inf")
        cases = [(session_s, number) for session_s in sessions_s for number in range(holders)]
        ready = threading.Barrier(len(cases) + 1)
        running = [Background(lambda case=case: hold(*case)) for case in cases]  # type: ignore[misc]
        ready.wait(60.0)
        time.sleep(random.Random(f"{SEED} {root}").uniform(2.0, 4.0))
        with ATTACKS[name](ensemble, follower, stall_s):
            cut_at = time.monotonic()
            outcomes = [one.result(max(sessions_s) + 60.0) for one in running]
    print("\n" + margins.table(outcomes))
    return outcomes


@pytest.mark.slow
@pytest.mark.timeout(120 + 120 * RUNS)
@pytest.mark.parametrize("name", ATTACKS if RUNS else ["late pings"])
def test_holder_sees_its_loss_first(slow_ensemble: Ensemble, name: str) -> None:
    sessions_s, holders = (SESSIONS_S, HOLDERS) if RUNS else ((4.0,), 3)

    chance = random.Random(f"{SEED} {name}")
    outcomes = [
        one
        for run in range(RUNS or 1)
        for one in attack(
            slow_ensemble,
            name,
            f"/{name[0]}{run}",
            sessions_s,
            holders,
            chance.uniform(0.3, 2.0) if RUNS else 1.2,
        )
    ]

    margins.keep(outcomes)
    assert [] == [one for one in outcomes if one.margin_s <= 0]


@pytest.mark.slow
@pytest.mark.timeout(180 + 120 * RUNS)
def test_holder_sees_its_loss_first_with_the_default_tick_of_zookeeper() -> None:
    """That is 3 s, the longest that a client need not be told. Sessions then last at least 6 s."""
    names = ["late pings", "leader paused"] * RUNS or ["late pings"]
    sessions_s, holders = (SESSIONS_S[1:], HOLDERS) if RUNS else ((6.0,), 3)

    chance = random.Random(f"{SEED} default tick")
    with started(tick_time_ms=3000, sync_limit=10) as ensemble:
        outcomes = [
            one
            for run, name in enumerate(names)
            for one in attack(ensemble, name, f"/tick{run}", sessions_s, holders, chance.uniform(0.3, 3.0))
        ]

    margins.keep(outcomes)
    assert [] == [one for one in outcomes if one.margin_s <= 0]


@pytest.mark.slow
@pytest.mark.timeout(120 + 120 * RUNS)
@pytest.mark.parametrize(("name", "rule", "sessions_s"), WEAKER if RUNS else WEAKER[:1])
def test_a_weaker_rule_lets_two_believe(
    slow_ensemble: Ensemble,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    rule: type[SessionDeadline],
    sessions_s: tuple[float, ...],
) -> None:
    monkeypatch.setattr(session, "SessionDeadline", rule)
    attacks, holders = (12, HOLDERS) if RUNS else (1, 1)
    assert any(
        one.margin_s <= 0
        for run in range(attacks)
        for one in attack(slow_ensemble, name, f"/weaker-{name[0]}{run}", sessions_s, holders, STALL_S)
    )

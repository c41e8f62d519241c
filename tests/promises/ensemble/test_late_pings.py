"""
The leader's pings reach a holder's follower late, and right then the leader stops hearing from it.

A weaker rule goes through the same attack, and has to fail: so one sees that the test can see. For the late pings, that
is zkcoord's first deadline rule. The paused leader has no such control.
"""

import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import count

import pytest

from tests.promises.ensemble.conftest import started
from tests.promises.ensemble.late_pings import late_pings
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

#: Attacks of each kind, and holders of each session time under a pause or a restart.
RUNS = int(os.environ.get("ZKCOORD_LATE_PINGS", "0"))
HOLDERS = 5 if RUNS else 1


@contextmanager
def paused(ensemble: Ensemble, follower: Member, chance: random.Random) -> Iterator[None]:
    """The leader stands still, for up to a tick."""
    leader = ensemble.leader()
    with leader.paused():
        time.sleep(chance.uniform(0.3, ensemble.tick_s))
    with ensemble.cut_off(follower):
        yield


@contextmanager
def restarted(ensemble: Ensemble, follower: Member, _: random.Random) -> Iterator[None]:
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


def attack(ensemble: Ensemble, name: str, root: str) -> list[Outcome]:
    """The same for zkcoord's rule and for a weaker one."""
    if name == "late pings":
        outcomes = [late_pings(ensemble, root, max(10.0, 4 * ensemble.tick_s))]
    elif name == "leader paused":
        sessions_s = tuple(one for one in SESSIONS_S if one >= 2 * ensemble.tick_s)
        outcomes = attack_many(ensemble, name, root, paused, sessions_s)
    else:  # 30 s are longer than a busy machine takes to restart a server
        outcomes = attack_many(ensemble, name, root, restarted, (*SESSIONS_S, 30.0) if RUNS else (30.0,))
    print("\n" + margins.table(outcomes))
    return outcomes


def attack_many(
    ensemble: Ensemble,
    name: str,
    root: str,
    fault: Callable[[Ensemble, Member, random.Random], AbstractContextManager[None]],
    sessions_s: tuple[float, ...],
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
        cases = [(session_s, number) for session_s in sessions_s for number in range(HOLDERS)]
        ready = threading.Barrier(len(cases) + 1)
        running = [Background(lambda case=case: hold(*case)) for case in cases]  # type: ignore[misc]
        ready.wait(60.0)
        chance = random.Random(f"{SEED} {root}")
        time.sleep(chance.uniform(2.0, 4.0))
        with fault(ensemble, follower, chance):
            cut_at = time.monotonic()
            return [one.result(max(sessions_s) + 60.0) for one in running]


@pytest.mark.slow
@pytest.mark.timeout(120 + 120 * RUNS)
@pytest.mark.parametrize("name", ["late pings", "leader paused", "restarted"] if RUNS else ["late pings"])
def test_holder_sees_its_loss_first(slow_ensemble: Ensemble, name: str) -> None:
    outcomes = [one for run in range(RUNS or 1) for one in attack(slow_ensemble, name, f"/{name[:2]}{run}")]

    margins.keep(outcomes)
    assert [] == [one for one in outcomes if one.margin_s <= 0]


@pytest.mark.slow
@pytest.mark.timeout(180 + 120 * RUNS)
def test_holder_sees_its_loss_first_with_the_default_tick_of_zookeeper() -> None:
    """That is 3 s, the longest that a client need not be told. Sessions then last at least 6 s."""
    names = ["late pings", "leader paused"] * RUNS or ["late pings"]

    with started(tick_time_ms=3000, sync_limit=10) as ensemble:
        outcomes = [one for run, name in enumerate(names) for one in attack(ensemble, name, f"/tick{run}")]

    margins.keep(outcomes)
    assert [] == [one for one in outcomes if one.margin_s <= 0]


#: The attack in which a rule fails.
WEAKER = [("restarted", TheFirstTimeGranted), ("late pings", AReadAndAWrite)]


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.parametrize(("name", "rule"), WEAKER if RUNS else WEAKER[:1])
def test_a_weaker_rule_lets_two_believe(
    slow_ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, name: str, rule: type[SessionDeadline]
) -> None:
    monkeypatch.setattr(session, "SessionDeadline", rule)

    assert any(one.margin_s <= 0 for one in attack(slow_ensemble, name, f"/weaker-{name[:2]}"))

"""
One order of events in which a holder gets answers from a leader that does not hear of its session.

1. The holder is silent for four of the leader's pings. The last report of its session answers the first of them.
2. Before the fifth ping, a new heartbeat is answered. So is the next, but that answer is kept from the holder, who
   sends no heartbeat while one is under way.
3. What the leader sends to the follower is stalled, and with it the fifth ping.
4. K later the holder gets the kept answer, and sends a write, which the leader answers.
5. Traffic to the leader dies, and the stall ends. The holder gets its answer, but the follower's report is lost.
6. The stall begins again, or the follower would tell the holder when the session ends.

A rule that trusts "an answer, and a write K later" now counts from step 2. That is a tick and a half after the last
report, and the leader ends a session at most a tick late. So two hold the lock for about half a tick or more.
"""

import time
from collections import Counter
from contextlib import ExitStack

import pytest
from kazoo.client import KazooClient

from tests.support.faults.cut_scenarios import Outcome
from tests.support.faults.link import Link
from tests.support.faults.proxy import FaultProxy, Op
from tests.support.faults.sessions import Background
from tests.support.servers.ensemble import PING, Ensemble
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Coordinator, Status, ZkLock
from zkcoord._core.deadline import report_gap_s

#: A busy machine can miss the half tick that step 2 has. Such a try shows nothing, and another one follows.
TRIES = 4

#: Seconds for a request to reach the leader, or for an answer to come back.
TRIP_S = 0.5


def late_pings(ensemble: Ensemble, root: str, session_s: float) -> Outcome:
    """Put a holder through these events, while a rival waits for its lock."""
    for number in range(TRIES):
        outcome, is_complete = _try(ensemble, f"{root}/{number}", session_s)
        if is_complete or outcome.margin_s <= 0:
            return outcome
        print("\nthe events came in another order")
    pytest.fail(f"the machine was too busy for this order of events, {TRIES} times")


def _try(ensemble: Ensemble, path: str, session_s: float) -> tuple[Outcome, bool]:
    """Return what the two saw, and whether the holder went through all steps with its lock."""
    ensemble.wait_until_serving()
    follower = ensemble.followers()[0]
    link = ensemble.link_to_leader(follower)
    with ExitStack() as cleanup:
        bystander = KazooClient(follower.hosts, timeout=30.0)
        cleanup.callback(bystander.close)
        cleanup.callback(bystander.stop)
        bystander.start(PATIENCE_S)
        rival = cleanup.enter_context(Coordinator(ensemble.leader().hosts))
        proxy = cleanup.enter_context(FaultProxy("127.0.0.1", follower.client_port))
        mine = cleanup.enter_context(Coordinator(proxy.hosts, session_timeout=session_s))
        cleanup.callback(link.restore)

        grant = ZkLock(path, client=mine, owner="holder").acquire(timeout=PATIENCE_S)
        lost_at: list[float] = []
        grant.on_lost(lambda grant, reason: lost_at.append(time.monotonic()))
        taking = Background(
            lambda: ZkLock(path, client=rival, owner="rival").acquire(timeout=session_s + 60.0)
        )

        is_complete = _lose_the_report(proxy, link, bystander, report_gap_s(session_s))
        is_early = grant.status is Status.LOST

        taken = taking.result(session_s + 60.0)
        left_s = grant.remaining()
        taken.release()
        lost = lost_at[0] if lost_at else taking.at + left_s
        return Outcome("late pings", session_s, taking.at - lost, is_early, 0.0), is_complete and not is_early


def _lose_the_report(proxy: FaultProxy, link: Link, bystander: KazooClient, gap_s: float) -> bool:
    """Take the steps, and return whether all came in time. Either way, the follower stays cut off."""
    proxy.reset_counts()
    wait_until(lambda: _heartbeats(proxy.answers) >= 2)  # newer than the create, so a write is due in step 4
    proxy.black_hole()
    for _ in range(4):
        assert link.expect(PING).wait(PATIENCE_S), "the leader sends no pings"
    fifth_ping = link.expect(PING)
    bystander.sync("/")  # its answer is behind the fourth ping, so the follower has answered that

    proxy.reset_counts()
    proxy.restore(deliver=True)
    wait_until(lambda: _heartbeats(proxy.answers) >= 2)  # the one that was under way, and a new one
    with proxy.hold_reply(Op.SYNC) as sync, proxy.hold_reply(Op.MULTI) as write:
        wait_until(lambda: sync.is_set() or write.is_set())
        link.stall(answers=True)
        time.sleep(gap_s)
        proxy.reset_counts()

    time.sleep(TRIP_S)
    link.stall(answers=False)
    is_in_order = not fifth_ping.is_set() and not proxy.accepted  # a Connect reaches the leader, too
    link.resume(answers=True)
    time.sleep(TRIP_S)
    link.stall(answers=True)
    return is_in_order and _heartbeats(proxy.answers) >= 2  # the kept one, and the last


def _heartbeats(counts: Counter[int]) -> int:
    return counts[Op.SYNC] + counts[Op.MULTI]

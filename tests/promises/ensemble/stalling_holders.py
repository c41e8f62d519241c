"""
A part of the long run ``ensemble``: holders stall for about their ``max_check_interval``, and ``until=`` ends waits at
any point, while servers are killed and cut off.

No lock is granted before its last holder is marked lost, no check revives a lost lock, and no member is left.
"""

import os
import threading
import time
from collections import Counter
from contextlib import ExitStack
from random import Random

import pytest

from tests.support.faults.sessions import members
from tests.support.samples.seeds import SEED
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, Coordinator, GrantLostError, ZkLock
from zkcoord._runtime import clock

FAULTS = int(os.environ.get("ZKCOORD_ENSEMBLE_RUNS", "2"))

PATH = "/stalling"
INTERVAL_S = 0.06

#: The longest that the ensemble grants, so that it is the interval which ends a hold.
SESSION_S = 10.0

#: Grants between two faults.
GRANTS = 60


class SetAt:
    """An event that is set from a moment on."""

    def __init__(self, moment):
        self.moment = moment

    def is_set(self):
        return clock.now() >= self.moment


class Contest:
    """Clients that take turns at one lock."""

    def __init__(self):
        self.is_over = threading.Event()
        self.outcomes = []
        self.holds = []

    def take_turns(self, coordinator, random):
        lock = ZkLock(PATH, client=coordinator, max_check_interval=INTERVAL_S)
        while not self.is_over.is_set():
            stop = SetAt(clock.now() + random.choice((0.005, 0.15, 1.0)) * random.random())
            try:
                grant = lock.acquire(until=stop)
            except AcquireCancelledError:
                self.outcomes.append("ended wait")
                continue
            try:
                self._check_predecessors(grant._hold)
                self._stall(grant, random)
            finally:
                grant.release()
            self.outcomes.append(grant.loss_reason or "released")

    def _check_predecessors(self, hold):
        """Read the flag, since `loss` would mark a hold itself. A later holder may be here before a slow thread."""
        earlier_holds = [other for other in self.holds[-20:] if other.token < hold.token]
        self.holds.append(hold)
        assert all(other.is_released_or_lost for other in earlier_holds)

    def _stall(self, grant, random):
        has_raised = False
        for _ in range(random.randint(0, 3)):
            limit_at = grant._hold.limit_at
            time.sleep(max(0.0, limit_at - clock.now() + random.uniform(-0.004, 0.001)))
            is_late = clock.now() >= limit_at
            try:
                grant.check()
            except GrantLostError:
                has_raised = True
            else:
                assert not is_late, "a late check has passed"
                assert not has_raised, "a check has revived a lost lock"

    def wait_for_grants(self, clients):
        wanted = len(self.holds) + GRANTS
        wait_until(lambda: len(self.holds) >= wanted or any(client.done() for client in clients), 90.0)


def wait_for_grants_unless_leaderless(contest, clients, ensemble):
    """ZooKeeper's other two servers can elect a leader that is cut off again and again, and serve nobody meanwhile."""
    try:
        contest.wait_for_grants(clients)
    except AssertionError:
        if any(member.mode() == "leader" for member in ensemble.members):
            print(ensemble.report())
            raise
        print("the servers have elected no leader during this cut")


@pytest.mark.timing
@pytest.mark.timeout(120 + 120 * FAULTS)
def test_never_two_with_stalling_holders_and_ended_waits(quick_ensemble):
    quick_ensemble.wait_until_serving()
    contest = Contest()
    random = Random(SEED)
    with ExitStack() as stack:
        coordinators = [
            stack.enter_context(Coordinator(quick_ensemble.hosts, session_timeout=SESSION_S))
            for _ in range(4)
        ]
        clients = [
            in_thread(contest.take_turns, coordinator, Random(random.random()))
            for coordinator in coordinators
        ]
        try:
            for _ in range(FAULTS):
                contest.wait_for_grants(clients)
                server = random.choice(quick_ensemble.members)
                if random.random() < 0.5:
                    server.kill()
                    contest.wait_for_grants(clients)
                    quick_ensemble.start_members([server])
                else:
                    with quick_ensemble.cut_off(server):
                        wait_for_grants_unless_leaderless(contest, clients, quick_ensemble)
                quick_ensemble.wait_until_serving()
            contest.wait_for_grants(clients)
        finally:
            contest.is_over.set()
        for client in clients:
            client.result(PATIENCE_S)
        # While the sessions live, whose end would remove their members.
        wait_until(lambda: [] == members(coordinators[0].connect(PATIENCE_S), PATH))

    print(f"\n{dict(Counter(contest.outcomes))}")
    assert {"ended wait", "max_check_interval", "released"} <= set(contest.outcomes)

"""
Ten candidates and what happens to their leader, on three real servers: see `tests.recipes.leader_election.stage`.

The candidates in threads stay with one server each, which is cut off together with them.
``ZKCOORD_ELECTION_ROUNDS_REAL`` sets how many rounds; ``python -m tests.tools.full election-ensemble`` plays the full
count.
"""

import os
from contextlib import ExitStack

import pytest
from kazoo.client import KazooClient

from tests.recipes.leader_election.stage import Cut, Stage, play
from tests.support.faults.sessions import end_session
from tests.support.samples.seeds import SEED
from tests.support.servers.ensemble import Ensemble
from zkcoord import Coordinator, Member

pytestmark = pytest.mark.timing

ROUNDS = int(os.environ.get("ZKCOORD_ELECTION_ROUNDS_REAL", "5"))


class EnsemblePlace:
    """Three servers, with ticks of half a second."""

    session_s = 2.0

    def __init__(self, ensemble: Ensemble) -> None:
        self.hosts = ensemble.hosts
        self._ensemble = ensemble
        self._servers = [*ensemble.followers(), ensemble.leader()]

    def hosts_of(self, number: int) -> str:
        return self._servers[number % 3].hosts

    def expire(self, member: Member, coordinator: Coordinator) -> None:
        end_session(coordinator.client, self._ensemble.leader().hosts)

    def cut_off(self, member: Member) -> Cut | None:
        name, _, number = str(member.label).partition("-")
        server = self._servers[int(number) % 3]
        if name != "thread" or server.mode() != "follower":
            return None
        stack = ExitStack()
        stack.enter_context(self._ensemble.cut_off(server))
        return Cut(stack.close, 10)

    def expire_at_next_look(self, member: Member) -> bool:
        return False

    def sessions_since(self, client: KazooClient) -> int | None:
        return None


@pytest.mark.slow
@pytest.mark.timeout(180 + 15 * ROUNDS)
def test_one_leader_at_a_time_whatever_happens_to_it(quick_ensemble: Ensemble) -> None:
    quick_ensemble.wait_until_serving()
    stage = Stage(EnsemblePlace(quick_ensemble), seed=SEED)
    try:
        play(stage, ROUNDS)
    except BaseException:
        print(quick_ensemble.report())
        raise
    quick_ensemble.wait_until_serving()

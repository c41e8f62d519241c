"""
Ten candidates and what happens to their leader, on the embedded server: see `stage`.

``ZKCOORD_ELECTION_ROUNDS`` sets how many rounds; ``python -m tests.tools.full election`` plays the full count.
"""

import os

import pytest

from tests.recipes.leader_election.stage import EmbeddedPlace, Stage, play
from tests.support.samples.seeds import SEED
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.timing

ROUNDS = int(os.environ.get("ZKCOORD_ELECTION_ROUNDS", "16"))


@pytest.mark.timeout(120 + 10 * ROUNDS)
def test_one_leader_at_a_time_whatever_happens_to_it(server: EmbeddedServer) -> None:
    play(Stage(EmbeddedPlace(server), seed=SEED), ROUNDS)

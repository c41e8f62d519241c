"""A server that has too much to do refuses some requests for a while: recipes send them again, and nobody notices."""

import time

import pytest

from tests.support.samples.recipe_uses import USES
from zkcoord import Coordinator
from zkcoord.server import EmbeddedServer

#: More than any recipe sends at once.
REFUSED = 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "path"), [("WorkQueue", "/it/claims/*"), ("LeaderElection", "/it"), ("RunOnce", "/it/slot-*")]
)
def test_refused_transactions_are_sent_again_after_ever_longer_pauses(
    server: EmbeddedServer, name: str, path: str
) -> None:
    with Coordinator(server.hosts) as coordinator:
        with server.faults.fail(operation="multi", path=path, count=10) as refused:
            began = time.monotonic()
            USES[name]("/it", coordinator)
        assert 10 == refused.hits
        assert time.monotonic() - began > 1.0


@pytest.mark.parametrize("skip", [0, 2])
@pytest.mark.parametrize("name", USES)
def test_refused_requests_are_sent_again(server: EmbeddedServer, name: str, skip: int) -> None:
    with Coordinator(server.hosts) as coordinator:
        with server.faults.fail(path="/it*", skip=skip, count=REFUSED) as refused:
            USES[name]("/it", coordinator)
        assert refused.hits

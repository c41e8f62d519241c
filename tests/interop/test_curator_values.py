"""`recipes.Counter` and `Barrier` share their znodes with Curator's atomics, `SharedCount` and `DistributedBarrier`."""

import pytest

from tests.interop.conftest import Peer
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator
from zkcoord.recipes import Barrier, Counter, WaitTimeoutError

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

FORMS = {"integer": "curator-int", "shared": "curator-int", "long": "curator-long"}


@pytest.mark.parametrize("kind", FORMS)
def test_java_and_we_count_together(peer: Peer, coordinator: Coordinator, path: str, kind: str) -> None:
    counter = Counter(path, client=coordinator, form=FORMS[kind])

    assert "5" == peer.tell("add", kind, path, 5)
    assert 7 == counter.add(2)
    assert "4" == peer.tell("add", kind, path, -3)
    assert 4 == counter.get()
    assert 1 == Counter(f"{path}-ours", client=coordinator, form=FORMS[kind]).add()
    assert "0" == peer.tell("add", kind, f"{path}-ours", -1)


def test_java_and_we_wait_at_one_barrier(peer: Peer, coordinator: Coordinator, path: str) -> None:
    barrier = Barrier(path, client=coordinator)
    peer.tell("shut", path)
    assert barrier.is_shut()
    assert not barrier.shut()
    with pytest.raises(WaitTimeoutError):
        barrier.wait(timeout=0)
    peer.tell("open", path)
    barrier.wait(timeout=PATIENCE_S)

    assert barrier.shut()
    assert "false" == peer.tell("wait", path, 1)
    assert barrier.open()
    assert "true" == peer.tell("wait", path, 60_000)

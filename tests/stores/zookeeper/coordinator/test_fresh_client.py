"""The first grant on a KazooClient whose connect zkcoord has not seen."""

import pytest

from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread
from zkcoord import ConnectionLostError, ZkLock, _platform
from zkcoord._runtime.clock import now

pytestmark = pytest.mark.servers("embedded")
on_linux = pytest.mark.skipif(not _platform.IS_LINUX, reason="only Linux says when a thread was started")

#: With this ``tick_time``, a proof takes longer than any test.
LONG_TICK_S = 4 * PATIENCE_S


@on_linux
def test_start_of_a_thread_is_never_late():
    for _ in range(50):
        before = now()
        running, started = in_thread(lambda: (now(), _platform.thread_started_at()), name="a) b").result(
            PATIENCE_S
        )
        assert before - 0.02 <= started <= running


@pytest.mark.timing
@on_linux
def test_connect_is_the_proof_and_the_deadline_counts_from_before_it(make_client, make_coordinator, path):
    client = make_client(timeout=10.0)
    connected = now()
    with ZkLock(path, client=make_coordinator(kazoo=client, tick_time=LONG_TICK_S), timeout=5.0) as grant:
        assert now() + grant.remaining() <= connected + 9.8


@pytest.mark.timing
@pytest.mark.parametrize("age_s", [None, 4.0, -60.0], ids=["another system", "older", "another clock"])
def test_otherwise_the_error_says_why(make_client, make_coordinator, path, monkeypatch, age_s):
    monkeypatch.setattr(_platform, "thread_started_at", lambda: age_s and now() - age_s)
    coordinator = make_coordinator(kazoo=make_client(timeout=10.0), tick_time=LONG_TICK_S)
    with pytest.raises(ConnectionLostError, match=r"prove its session alive: .*Coordinator.of\(client\)"):
        ZkLock(path, client=coordinator).acquire(timeout=ANSWER_S / 2)

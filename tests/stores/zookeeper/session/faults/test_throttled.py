"""A real server that has no time for all requests, and refuses some: afterwards no member is left without an owner."""

import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from kazoo.exceptions import ThrottledOpError

from tests.conftest import own_server
from tests.support.faults.sessions import Background, members
from tests.support.waiting import wait_until
from zkcoord import Coordinator, ZkLock
from zkcoord.testing.installed import ZooKeeperServer

pytestmark = pytest.mark.timing

CLIENTS = 20
SECONDS = float(os.environ.get("ZKCOORD_THROTTLED_S", "0"))

#: Two requests at a time; what has waited for longer than a millisecond is refused.
OPTIONS = ("request_throttle_max_requests=2", "request_throttle_stall_time=5", "throttled_op_wait_time=1")


@pytest.fixture
def throttling() -> Iterator[ZooKeeperServer]:
    yield from own_server(ZooKeeperServer(java_options=tuple(f"-Dzookeeper.{option}" for option in OPTIONS)))


@pytest.mark.skipif(not SECONDS, reason="long: python -m tests.tools.full throttled")
@pytest.mark.timeout(SECONDS + 120)
def test_nothing_is_left_by_a_server_that_throttles(
    throttling: ZooKeeperServer, caplog: pytest.LogCaptureFixture
) -> None:
    until = time.monotonic() + SECONDS
    came_of_it: Counter[str] = Counter()

    def work(number: int, coordinator: Coordinator) -> None:
        lock = ZkLock(f"/throttled/{number % 7}", client=coordinator)
        while time.monotonic() < until:
            try:
                lock.acquire(timeout=1.0).release()
                came_of_it["granted"] += 1
            except TimeoutError as error:
                came_of_it[type(error).__name__] += 1

    with ExitStack() as stack:
        clients = [stack.enter_context(Coordinator(throttling.hosts)) for _ in range(CLIENTS)]
        workers = [
            Background(lambda number=number, client=clients[number // 2]: work(number, client))
            for number in range(2 * CLIENTS)
        ]
        for worker in workers:
            worker.result(SECONDS + 30.0)
        zk = clients[0].client

        def is_free() -> bool:
            try:
                return not any(members(zk, f"/throttled/{number}") for number in range(7))
            except ThrottledOpError:  # the last deletes are on their way
                return False

        began = time.monotonic()
        wait_until(is_free, timeout=5.0)
        print(dict(came_of_it), f"free after {time.monotonic() - began:.2f} s")
    refused = sum("ThrottledOpError" in record.getMessage() for record in caplog.records)
    print(f"{refused} deletes were refused")
    assert refused, "the server has refused nothing"

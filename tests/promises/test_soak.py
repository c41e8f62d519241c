"""Nothing grows: threads, descriptors, watches, sessions and memory, whatever happens for however long."""

import logging
import os

import pytest

from tests.promises.soak import COORDINATORS, Soak, descriptors, threads
from tests.support.samples.seeds import SEED
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timing

#: Seconds of work, besides the warm-up; ``python -m tests.tools.full soak`` works for minutes.
SECONDS = int(os.environ.get("ZKCOORD_SOAK_S", "8"))

WARM_UP_S = 4.0

#: How much more there may be after the work: caches that were not full yet, and the allocator's habits.
MORE_OBJECTS = 500
MORE_BYTES = 4 * 1024 * 1024

#: Both ends of the connection of each coordinator: it may be reconnecting during the first count.
MORE_DESCRIPTORS = 2 * COORDINATORS


@pytest.mark.usefixtures("usual_collector")
@pytest.mark.timeout(SECONDS + 120)
def test_everything_is_flat_after_a_soak(caplog: pytest.LogCaptureFixture) -> None:
    for logger in (None, "zkcoord"):
        caplog.set_level(logging.ERROR, logger)  # pytest keeps what is logged: that would grow
    with Soak(seed=SEED) as soak:
        soak.work(WARM_UP_S)
        before = soak.rest()
        soak.work(SECONDS)
        # Of a connection that was cut, the server's end is closed a moment later.
        wait_until(
            lambda: threads() <= before.threads and descriptors() <= before.descriptors + MORE_DESCRIPTORS
        )
        after = soak.rest()
        print(f"{before}\n{after}\n{dict(soak.did)}")

    assert [] == caplog.records
    assert [] == soak.late
    assert (0, 0) == (after.watches, after.members)
    assert after.sessions == before.sessions
    assert after.objects - before.objects <= MORE_OBJECTS
    assert after.resident_bytes - before.resident_bytes <= MORE_BYTES
    for deed in (
        "granted",
        "came and went",
        "AcquireTimeoutError",
        "AcquireCancelledError",
        "GrantLostError",
    ):
        assert soak.did[deed], deed

"""The "Cost" paragraphs of `RunOnce` and `once`."""

import pytest

from tests.support.faults.trips import TripProxy
from tests.support.servers.zookeeper import first_address
from tests.support.waiting import PATIENCE_S
from zkcoord.recipes import RunOnce, once

pytestmark = pytest.mark.servers("embedded", "real")

CALLS = {
    "RunOnce": lambda path, client, slot: RunOnce(path, client=client, remember=0).run(repr, slot=slot).ran,
    "once": lambda path, client, slot: once(path, slot=slot, client=client)(lambda: True)(),
}


@pytest.mark.parametrize("kind", CALLS)
def test_a_run_takes_at_most_eight_round_trips_and_a_done_slot_one(hosts, make_coordinator, zk, path, kind):
    """The first run creates the job, and the third of `RunOnce` deletes a slot. A stall can only add round trips."""
    zk.ensure_path(path)
    wanted, least = [8, 8, 7 if kind == "once" else 8, 1], [99] * 4
    with TripProxy(*first_address(hosts)) as proxy:
        client = make_coordinator(proxy.hosts)
        client.connect(PATIENCE_S)
        for job in (f"{path}/{number}" for number in range(10)):
            for step, slot in enumerate("1233"):
                with proxy.counting() as cost:
                    assert (step < 3) == bool(CALLS[kind](job, client, slot))
                least[step] = min(least[step], cost.trips)
            if wanted == least:
                break
        client.close()
    assert wanted == least
    assert (kind == "once") == bool(zk.exists(f"{job}/slot-1"))

"""Scenes for `trips.py` in which a recipe has many participants."""

import time
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

from tests.support.faults.sessions import add_member
from tests.support.waiting import PATIENCE_S, in_thread
from tests.tools.bench.scenes import worker_id
from zkcoord import recipes

#: No event says that an observer sends nothing more, so a step goes on for so many seconds.
_QUIET_S = 0.3


def observer(on):
    """candidates"""
    others, seen = on.other.client, SimpleQueue()
    members = [add_member(others, on.path, f"host-{number}".encode()) for number in range(on.size)]
    election = recipes.LeaderElection(on.path, client=on.client)
    with on.step("leader"):
        assert "host-0" == election.leader().name
    with on.step("observe"):
        observing = in_thread(lambda: [seen.put(leader) for leader in election.observe()])
        assert "host-0" == seen.get(timeout=PATIENCE_S).name
    with on.step("a standby comes or goes", 2):
        add_member(others, on.path)
        time.sleep(_QUIET_S)
        others.delete(members[-1])
        time.sleep(_QUIET_S)
    with on.step("change of leader"):
        others.delete(members[0])
        assert "host-1" == seen.get(timeout=PATIENCE_S).name
        time.sleep(_QUIET_S)
    election.stop()
    observing.result(PATIENCE_S)


def kazoo_contenders(on):
    """kazoo has no observer, and names the leader only as the first of all contenders."""
    for number in range(on.size):
        path, name = f"{on.path}/{number:032x}__lock__", f"host-{number}".encode()
        on.other.client.create(path, name, ephemeral=True, sequence=True, makepath=True)
    with on.step("leader"):
        assert "host-0" == on.client.Election(on.path).contenders()[0]


def meeting(make, gap_s):
    def scene(on):
        """parties"""
        parties = [make(on) for _ in range(on.size)]
        with ThreadPoolExecutor(on.size) as threads, on.step("enter and leave", on.size):
            for method in ("enter", "leave"):
                calls = []
                for party in parties:
                    calls.append(threads.submit(getattr(party, method)))
                    time.sleep(gap_s)
                for call in calls:
                    call.result()

    return scene


def _barriers(gap_s):
    """Return the row for parties that share a client, and enter and leave `gap_s` seconds apart."""
    return (
        meeting(lambda on: recipes.DoubleBarrier(on.path, on.size, client=on.client), gap_s),
        meeting(lambda on: on.client.DoubleBarrier(on.path, on.size), gap_s),
        (10, 60, 200, 500),
    )


#: As `trips.ROWS`.
FLEETS = {
    "fleet-election": (observer, kazoo_contenders, (30, 300)),
    "fleet-worker-id": (worker_id, None, (30, 300)),
    "fleet-barrier": _barriers(0),
    "fleet-barrier-one-by-one": _barriers(0.05),
}

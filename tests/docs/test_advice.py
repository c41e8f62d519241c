"""The limits that the guides warn of are real, and their remedies work."""

import pytest

from tests.support.front_ends.recipe_helpers import lapse
from tests.support.servers.databases import Postgres
from tests.support.subprocesses.terminals import terminal as terminal
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import GrantLostError, ZkLock, znodes
from zkcoord.recipes import RunOnce, WorkQueue


def test_slot_for_each_order_skips_orders(coordinator, path):
    job, shipped = RunOnce(path, client=coordinator), []

    def ship_the_first(grant):
        second = in_thread(lambda: job.run(lambda grant: shipped.append(2), slot="order-2"))
        assert "busy" == second.result(PATIENCE_S).outcome
        shipped.append(1)

    job.run(ship_the_first, slot="order-1")

    assert [1] == shipped


@pytest.mark.slow
def test_finished_item_is_repeated_if_its_late_acknowledgement_reaches_no_server(
    make_coordinator, proxy, path
):
    client = make_coordinator(proxy.hosts, session_timeout=40.0)
    with WorkQueue(path, client=client) as queue, WorkQueue(path, client=make_coordinator()) as other:
        item_id = queue.put(b"work")

        with pytest.raises(GrantLostError), queue.claim():  # noqa: PT012
            lapse(client)
            proxy.cut()
        proxy.restore()

        with other.claim(timeout=PATIENCE_S) as again:
            assert (item_id, True) == (again.id, again.redelivered)


@pytest.mark.parametrize("call", ["claim", "acquire", "connect", "get"])
def test_loop_on_a_deadline_ends_with_is_over_and_not_with_an_error(coordinator, root, call):
    with WorkQueue(f"{root}/queue", client=coordinator) as queue:
        queue.put_many([b"work"] * 3)

        def step(timeout):
            if call == "claim":
                with queue.claim(timeout=timeout):
                    pass
            elif call == "acquire":
                ZkLock(f"{root}/lock", client=coordinator).acquire(timeout=timeout).release()
            elif call == "connect":
                coordinator.connect(timeout)
            else:
                znodes.get(root, client=coordinator, timeout=timeout)

        deadline, steps = znodes.Deadline(PATIENCE_S), 0
        while not deadline.is_over and steps < 3:
            step(deadline.remaining())
            steps += 1
            if steps == 2:
                deadline = deadline.within(0)

        assert (2, 0) == (steps, deadline.remaining())
        step(deadline.remaining())  # no error would have ended the loop


EIGHT_JOBS = """
import sys
from zkcoord.recipes import Scheduler, once

jobs = [once(f"/jobs/{n}", slot="1s", client=sys.argv[1])(lambda: print("ran", flush=True)) for n in range(8)]
Scheduler(*jobs).run()
"""


@pytest.mark.system
def test_eight_connections_are_enough_for_a_scheduler(terminal):
    others = "SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'"
    with Postgres() as server, server.connect(autocommit=True) as admin:
        url, counts = f"postgresql://postgres@127.0.0.1:{server.port}/postgres", []
        schedulers = [terminal("-c", EIGHT_JOBS, url) for _ in range(2)]

        def count_for_four_rounds():
            counts.extend(admin.execute(others).fetchone())
            return sum(len(one.shows("ran")) for one in schedulers) >= 4 * 8

        wait_until(count_for_four_rounds)

    assert len(schedulers) < max(counts) <= 8 * len(schedulers)

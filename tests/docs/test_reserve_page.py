"""The programs of the page about reservations, with real hosts and a real Celery worker."""

import sys
import time

import pytest

from tests.support.checks.manual import REPOSITORY
from tests.support.subprocesses import cli, programs
from tests.support.subprocesses.doc_pages import python_blocks
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Lock
from zkcoord.recipes import Reservation

pytestmark = pytest.mark.system


def test_a_bad_build_halts_the_rollout_until_its_hosts_are_repaired(hosts, root, make_coordinator):
    def restart(host, build):
        env = cli.environment(hosts + root, FLEET_HOST=host, FLEET_BUILD=build)
        fleet.append(programs.start([sys.executable, REPOSITORY / "recipes/restart_a_fleet.py"], env=env))
        return fleet[-1]

    def holders():
        return sorted(one.holder for one in rollout.holders())

    client, fleet = make_coordinator(hosts + root), []
    rollout, line = (
        Reservation("/examples/restart", client=client),
        Lock("/examples/restart/%line", client=client),
    )
    try:
        assert [1, 1] == [one.wait(PATIENCE_S) for one in [restart(f"web-{n}", "bad") for n in (1, 2)]]
        bad = restart("web-3", "bad")
        wait_until(lambda: ["web-3"] == [one.label for one in line.queue()])
        good = restart("web-4", "good")
        wait_until(lambda: ["web-3", "web-4"] == [one.label for one in line.queue()])
        assert ["web-1", "web-2"] == holders()

        assert rollout.release("web-1")
        assert 1 == bad.wait(PATIENCE_S)
        assert (["web-2", "web-3"], None) == (holders(), good.poll())

        assert 0 == restart("web-2", "good").wait(PATIENCE_S)
        assert 0 == good.wait(PATIENCE_S)
        assert ["web-3"] == holders()
    finally:
        for one in fleet:
            one.kill()
            one.wait()


def test_processes_share_the_rate(hosts, root):
    command, env = [sys.executable, REPOSITORY / "recipes/share_a_rate.py"], cli.environment(hosts + root)
    began, three = time.monotonic(), [programs.start(command, env=env) for _ in range(3)]

    assert [0, 0, 0] == [one.wait(PATIENCE_S) for one in three]
    assert time.monotonic() - began > 3  # 18 calls need four windows


#: Each task has already used Celery's default of three retries.
WORKER = """
from celery import Celery
from celery.contrib.testing.worker import start_worker

app = Celery(broker="memory://", backend="cache+memory://")
app.conf.broker_transport_options = {"polling_interval": 0.01}
vendor = RateLimit("/vendor", 2, per=0.3)
with start_worker(app, perform_ping_check=False, shutdown_timeout=60):
    sent = [send_order.apply_async([order], retries=3) for order in range(4)]
    assert [f"sent order {order}" for order in range(4)] == [one.get(60, interval=0.05) for one in sent]
"""


def test_the_celery_task_retries_until_it_starts(hosts, root):
    pytest.importorskip("celery")
    (block,) = (one for one in python_blocks(REPOSITORY / "docs/howto/reserve.md") if "retry" in one.code)

    worker = programs.start([sys.executable, "-c", block.code + WORKER], env=cli.environment(hosts + root))
    assert 0 == worker.wait(2 * PATIENCE_S)

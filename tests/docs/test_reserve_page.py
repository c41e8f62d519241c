"""The program of the page about reservations, with real hosts."""

import sys

import pytest

from tests.support.checks.manual import REPOSITORY
from tests.support.subprocesses import cli, programs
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

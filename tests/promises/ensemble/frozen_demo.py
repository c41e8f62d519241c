"""``scripts/demo`` on three real servers, one of which is frozen. Only as the long run ``frozen-demo``."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from tests.support.servers.ensemble import Ensemble
from tests.support.waiting import wait_until

DEMO = Path(__file__).parents[3] / "scripts" / "demo"

#: The first run of the script installs what it needs.
RUN_S = 300.0


@pytest.fixture(scope="module")
def usual_servers():
    with Ensemble(tick_time_ms=2000, sync_limit=5) as servers:
        yield servers


def wait_for_orders(server, demo):
    client = KazooClient(server.hosts)
    client.start()

    def has_begun():
        roots = [name for name in client.get_children("/") if name.startswith("zkcoord-demo-")]
        return any((stat := client.exists(f"/{root}/counter")) and stat.version for root in roots)

    try:
        wait_until(lambda: demo.poll() is not None or has_begun(), RUN_S)
    finally:
        client.stop()
        client.close()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("turn", range(int(os.environ.get("ZKCOORD_FROZEN_DEMOS", "1"))))
@pytest.mark.parametrize("when", ["from the start", "while orders are drawn"])
def test_demo_holds_every_property_while_a_follower_is_frozen(usual_servers, when, turn):
    usual_servers.wait_until_serving()
    leader, followers = usual_servers.leader(), usual_servers.followers()
    if when == "from the start":
        followers[0].pause()
    command = [DEMO, "--hosts", usual_servers.hosts, "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as demo:
        try:
            if when != "from the start":
                wait_for_orders(leader, demo)
                sessions = {one: one.four_letter("cons").count("sid=") for one in followers}
                busiest = max(followers, key=sessions.__getitem__)
                busiest.pause()
                assert demo.poll() is None
                print(f"  froze a follower with {sessions[busiest]} of the demo's sessions", flush=True)
            summary, _ = demo.communicate(timeout=RUN_S)
        finally:
            demo.terminate()
            usual_servers.revive()

    print(summary)
    assert 0 == demo.returncode
    found = json.loads(summary)
    assert (200, 0, []) == (found["issued"], found["duplicates"], found["failures"])

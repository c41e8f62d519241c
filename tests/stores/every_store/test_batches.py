"""Listings read in batches on every store, and a command that runs out of time does not blame a healthy server."""

import json
import re
import time

import pytest

from tests.stores.every_store.conftest import KINDS
from tests.support.faults.distant import Distant
from tests.tools.bench.listings import COMMANDS, filled
from zkcoord._stores.leases import diagnosis
from zkcoord._stores.redis import listing
from zkcoord._stores.zookeeper.kazoo import private as kazoo_private
from zkcoord.cli.common import exit_codes, lease_admin
from zkcoord.cli.common.admin import ZkAdmin

COUNT = 500

#: 300 round trips for 10,000, and what a second connection may cost.
MOST_TRIPS = COUNT * 3 // 100 + 5


def through(hosts, round_trip_s):
    """Return a proxy to the server, and the hosts that lead through it."""
    port = re.search(r"127.0.0.1:(\d+)", hosts)[1]
    proxy = Distant(int(port), round_trip_s)
    return proxy, hosts.replace(f":{port}", f":{proxy.port}")


def check_listed(kind, command, rows, count=COUNT):
    assert count == len(rows)
    if command == "jobs":
        assert {"running"} == {row["state"] for row in rows}
    else:
        assert all(row["holders"][0]["pid"] for row in rows)
        assert {3 if kind == "semaphores" else None} == {row.get("limit") for row in rows}


@pytest.mark.system
@pytest.mark.parametrize("kind", COMMANDS)
@pytest.mark.parametrize(
    "store", [store for store in ("zookeeper", *KINDS) if store not in ("sqlite", "cluster")]
)
def test_a_listing_takes_three_round_trips_for_a_hundred(hosts_of, store, kind, path, zkcoord):
    proxy, far = through(hosts_of(store), 0.005)

    def trips(command, root):
        before = proxy.counts().packets
        out = zkcoord(command, root, "--hosts", far, "--json", "--timeout", "60")[1]
        return proxy.counts().packets - before, json.loads(out)

    with proxy, filled(hosts_of(store), path, kind, COUNT):
        for command in COMMANDS[kind]:
            for_nothing = [trips(command, f"{path}/none")[0] for _ in range(2)][-1]
            for_all, rows = trips(command, path)

            check_listed(kind, command, rows)
            assert for_all - for_nothing <= MOST_TRIPS


@pytest.mark.system
@pytest.mark.parametrize("kind", COMMANDS)
@pytest.mark.parametrize("store", ["sqlite", "cluster"])
def test_batches_are_complete_without_a_single_server(hosts_of, store, kind, path, zkcoord, monkeypatch):
    single, run = [], listing._run
    monkeypatch.setattr(listing, "_run", lambda *given, **named: single.append(1) or run(*given, **named))
    monkeypatch.setattr(lease_admin, "_READ_BATCH", 8)

    with filled(hosts_of(store), path, kind, 20):
        single.clear()  # each new job has read whether its path is reserved
        for command in COMMANDS[kind]:
            out = zkcoord(command, path, "--hosts", hosts_of(store), "--json", "--timeout", "60")[1]
            check_listed(kind, command, json.loads(out), 20)

    assert len(single) <= 4  # On a cluster, all other locks share a pipeline to their node.


@pytest.mark.timing
@pytest.mark.parametrize("command", ["jobs", "locks", "top"])
def test_running_out_of_time_does_not_blame_the_server(anywhere, path, zkcoord, monkeypatch, command):
    def too_late(method):
        def call(look, *given, **named):
            time.sleep(look.deadline.remaining())
            # On ZooKeeper a late listing is still sent, and its answer could come before the caller looks for it.
            monkeypatch.setattr(
                kazoo_private, "send_request", lambda client, _: client.handler.async_result()
            )
            return method(look, *given, **named)

        return call

    for kind in (ZkAdmin, lease_admin.LeaseAdmin):
        for name in ("locks", "refresh", "job_paths"):
            monkeypatch.setattr(kind, name, too_late(getattr(kind, name)))
    # A pool that outlives an earlier test may remember that one of its statements was blocked, and would report that.
    monkeypatch.setattr(diagnosis, "_BLOCKED_REASON_TTL_S", 0)

    code, _, err = zkcoord(command, path, "--timeout", "1")

    assert exit_codes.UNAVAILABLE == code
    assert "the server answers, but not all answers came within 1 s: give a longer --timeout" in err

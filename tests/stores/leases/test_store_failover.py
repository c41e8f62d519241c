"""Locks on Redis and SQL when the server's clock steps, or a replica takes its place; each has servers of its own."""

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.faults.link import Link
from tests.support.servers.databases import NoServerError, Postgres, Redis, Standby
from tests.support.servers.stores import Apart
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from tests.tools.compare.faults import clocked, make_clock, step
from zkcoord import GrantLostError, RedisLock, SqlLock
from zkcoord._runtime.clock import now

LEASE_S = 9.0

pytestmark = [
    pytest.mark.timing,
    pytest.mark.skipif(
        not os.environ.keys() & {"ZKCOORD_STORES", "ZKCOORD_COMPARED_S"},
        reason="starts many servers: python -m tests.tools.full stores",
    ),
]


def assert_told(grant: Any) -> None:
    """Its next renewal tells it, at a third of the lease; not only its own deadline."""
    assert grant.lost.wait(PATIENCE_S)
    assert "deleted" == grant.loss_reason


@pytest.fixture
def clock() -> Iterator[Path]:
    # The server may run as another user, who cannot enter the folders above `tmp_path`.
    with tempfile.TemporaryDirectory(prefix="zkcoord-clock-") as folder:
        os.chmod(folder, 0o755)
        made = make_clock(Path(folder))
        if made is None:
            pytest.skip("no C compiler, which the clock needs")
        yield made


@pytest.mark.parametrize("kind", [Redis, Postgres])
def test_holder_is_told_when_the_servers_clock_steps(kind: Any, clock: Path) -> None:
    with clocked(kind(), clock) as server:

        def lock() -> Any:
            if isinstance(server, Redis):
                return RedisLock("/a", client=server.client(client_name=os.urandom(8).hex()), lease=LEASE_S)
            return SqlLock("/a", client=Apart(server.connect), lease=LEASE_S)

        grant = lock().acquire()
        step(clock, 3_600)
        with in_thread(lock().acquire).result(PATIENCE_S) as following:
            assert following.token > grant.token
            if kind is Postgres:
                with server.connect() as data, pytest.raises(GrantLostError):
                    grant.fence(data)
            assert_told(grant)
            following.check()


def test_holder_is_told_when_a_replica_that_lagged_behind_is_promoted() -> None:
    with (
        Redis() as master,
        Link(master.port) as link,
        Redis("--replicaof", "127.0.0.1", str(link.port)) as replica,
        Link(master.port) as entry,  # clients find the master through one address, as with Sentinel
    ):
        wait_until(lambda: replica.client().info("replication")["master_link_status"] == "up")
        link.black_hole()
        grant = RedisLock("/a", client=f"redis://127.0.0.1:{entry.port}", lease=LEASE_S).acquire()
        master.kill()
        replica.client().replicaof("no", "one")
        entry.lead_to(replica.port)
        with in_thread(RedisLock("/a", client=replica.client()).acquire).result(PATIENCE_S) as following:
            assert following.token > grant.token
            assert_told(grant)
            following.check()


def test_promoted_standby_that_had_every_commit_still_knows_the_holder() -> None:
    try:
        master = Postgres()
    except NoServerError as error:
        pytest.skip(str(error))
    with master, Standby(master) as standby, Link(master.port) as entry:
        grant = SqlLock("/a", client=partial(master.connect, entry.port), lease=30.0).acquire()
        master.kill()
        standby.promote()
        entry.lead_to(standby.port)
        switched = now()
        other = SqlLock("/a", client=partial(standby.connect))
        assert [grant.token] == [member.token for member in other.queue(timeout=PATIENCE_S)]
        wait_until(lambda: grant._lease.lease_began_at > switched)  # it is renewed there
        grant.check()
        assert [grant.token] == [member.token for member in other.queue(timeout=PATIENCE_S)]
        assert grant.release()


@pytest.mark.timeout(600)
def test_comparison_finds_no_holder_of_ours_that_is_not_told() -> None:
    """
    What `docs/concepts/comparison.md` shows. `python -m tests.tools.full compare` plays all faults, in limited time.
    """
    limit_s = int(os.environ.get("ZKCOORD_COMPARED_S", "0"))
    faults = [] if limit_s else ["--fault", "paused", "--fault", "partitioned"]
    began = now()
    done = subprocess.run(
        [sys.executable, "-m", "tests.tools.compare", *faults, "--json"],
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        timeout=500,
    )
    assert 0 == done.returncode, done.stderr
    assert not limit_s or now() - began < limit_s
    found = json.loads(done.stdout)["results"]
    ours = {name: text for name, text in found["paused"].items() if name.startswith(("Red", "Sql", "Zk"))}
    assert {"RedisLock", "Redlock", "SqlLock"} <= set(ours)
    assert {"notified on resume"} == set(ours.values())
    assert all("before handover" in found["partitioned"][name] for name in ours)
    if limit_s:
        for name in ours:
            assert "stays held" == found["hung"][name]
            assert re.fullmatch(r"free after \S+ s, notified", found["hung, with signs of life"][name])
        assert not any("two holders" in found["busy process"][name] for name in ours), found["busy process"]
        assert "ZkLock" not in ours or "stays held" == found["frozen server"]["ZkLock"]

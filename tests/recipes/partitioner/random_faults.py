"""
Members of a partitioner are killed, paused and cut off, on each store: ``python -m tests.tools.full shards``.

Half of them are of the last release, which needs the git history. MySQL comes as for the run ``mysql``.
"""

import os
import random
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import pytest

from tests.releases.samples import LAST
from tests.support.faults.link import Link
from tests.support.samples.seeds import SEED
from tests.support.servers.databases import MariaDb, MySql, Postgres, Redis
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, wait_until
from tests.tools.bench.revisions import unpacked
from zkcoord.recipes.partitioner import assign

STRIKES = int(os.environ.get("ZKCOORD_SHARD_STRIKES", "3"))
SHARDS, LEASE_S, OWNED_AFTER_S = 12, 4.0, 5.0

SERVERS = {
    "redis": (Redis, "redis://127.0.0.1:{}"),
    "postgres": (Postgres, "postgresql://postgres@127.0.0.1:{}/postgres"),
    "mariadb": (MariaDb, "mysql+pymysql://root@127.0.0.1:{}/shop"),
    "mysql": (MySql, "mysql+pymysql://root@127.0.0.1:{}/shop"),
}

pytestmark = [pytest.mark.timing, pytest.mark.timeout(600 + 30 * STRIKES)]


class Fleet:
    """Members in processes, each behind a link of its own."""

    def __init__(self, stack, port, form, log):
        self._stack, self._port, self._form, self._log = stack, port, form, log
        log.touch()
        self._file = stack.enter_context(log.open("rb"))
        self.processes, self.links, self._commands = {}, {}, {}
        self.steps, self._last = [], {}
        stack.callback(lambda: [self.kill(name) for name in self.processes])

    def add(self, name, folder, front):
        self.links[name] = link = self._stack.enter_context(Link(self._port))
        program = Path(__file__).with_name("fleet_member.py")
        arguments = program, folder, front, self._form.format(link.port), LEASE_S, name, self._log
        self._commands[name] = [sys.executable, *map(str, arguments)]
        self.start(name)

    def start(self, name):
        self.processes[name] = programs.start(self._commands[name])

    def kill(self, name):
        self.processes[name].kill()
        self.processes[name].wait()

    def owners(self, since):
        """Return who has last worked on each shard, if that was after a time."""
        for line in self._file.readlines():
            if not line.endswith(b"\n"):
                self._file.seek(-len(line), os.SEEK_CUR)
                break
            shard, token, name, at = line.decode().split()
            self.steps.append((int(shard), float(at), int(token), name))
            self._last[int(shard)] = name, float(at)
        return {shard: name for shard, (name, at) in self._last.items() if at > since}

    def until_even(self):
        """Wait until each member works on its share, and does so again a second later."""
        for pause_s in (1.0, 0.0):
            since = time.monotonic()
            wait_until(
                lambda since=since: self.owners(since) == assign(SHARDS, self.processes), 3 * PATIENCE_S
            )
            time.sleep(pause_s)

    def strike(self, fault, names, seconds):
        begin, end = {
            "kill": (self.kill, self.start),
            "pause": (self._sender(signal.SIGSTOP), self._sender(signal.SIGCONT)),
            "cut": (lambda name: self.links[name].black_hole(), lambda name: self.links[name].restore()),
        }[fault]
        for name in names:
            begin(name)
        time.sleep(seconds)
        for name in names:
            end(name)

    def _sender(self, signum):
        return lambda name: self.processes[name].send_signal(signum)

    def pairs(self):
        """Return each two steps of one shard that follow each other."""
        return [(one, after) for one, after in pairwise(sorted(self.steps)) if one[0] == after[0]]


@pytest.fixture
def folders():
    """Those of the last release, and of today's code."""
    with unpacked(LAST) as found:
        yield list(found.values())


@pytest.fixture
def fleet(request, tmp_path):
    with ExitStack() as stack:
        if request.param == "zookeeper":
            port, form = (
                int(request.getfixturevalue("own_zookeeper").hosts.rpartition(":")[2]),
                "127.0.0.1:{}",
            )
        else:
            kind, form = SERVERS[request.param]
            port = stack.enter_context(kind()).port
        yield Fleet(stack, port, form, tmp_path / "steps.log")


@pytest.mark.parametrize("fleet", ["zookeeper", *SERVERS], indirect=True)
def test_no_shard_has_two_owners_and_each_is_soon_owned_again(folders, fleet, request):
    draw, store, faults = random.Random(SEED), request.node.callspec.id, Counter()
    for number in range(4):
        is_old = number < 2
        fleet.add(
            f"{'old' if is_old else 'new'}-{number}", folders[not is_old], ("threads", "asyncio")[number % 2]
        )
    fleet.until_even()

    for number in range(STRIKES):
        # Each kind of fault in turn: first for so long that only the others can help in time, then at random.
        fault = ("kill", "pause", "cut")[number % 3]
        seconds = LEASE_S + OWNED_AFTER_S + 0.5 if number < 3 else draw.uniform(0.2, LEASE_S + 2)
        fleet.strike(fault, draw.sample(sorted(fleet.processes), draw.choice((1, 1, 2))), seconds)
        faults[fault] += 1
        fleet.until_even()
        assert [None] * 4 == [process.poll() for process in fleet.processes.values()]

    pairs = fleet.pairs()
    terms = sum(one[2] != after[2] for one, after in pairs)
    idle_s = max(after[1] - one[1] for one, after in pairs)
    print(
        f"\n{store}: {dict(faults)}, {terms} new terms, unowned for at most {idle_s:.1f} s; lease {LEASE_S} s"
    )
    assert [] == [(one, after) for one, after in pairs if after[2] < one[2]]
    assert [] == [(one, after) for one, after in pairs if after[2] == one[2] and after[3] != one[3]]
    assert idle_s < LEASE_S + OWNED_AFTER_S
    assert [3] * 4 == list(Counter(fleet.owners(0).values()).values())


@pytest.mark.parametrize("sick_release", ["old", "new"])
@pytest.mark.parametrize("fleet", ["zookeeper", "redis"], indirect=True)
def test_old_and_new_members_share_the_help_for_a_sick_one(folders, fleet, sick_release):
    fleet.add("old", folders[0], "threads")
    fleet.add("new", folders[1], "asyncio")
    fleet.until_even()

    fleet.add("sick", folders[sick_release == "new"], "threads")
    shares = assign(SHARDS, fleet.processes)
    sick_shards = {shard for shard, name in shares.items() if name == "sick"}

    def is_helped():
        since = time.monotonic()
        time.sleep(1)
        owners = fleet.owners(since)
        failed_shards = {shard for shard, _, _, name in fleet.steps if name == "sick"}
        return failed_shards >= sick_shards and len(owners) == SHARDS and "sick" not in owners.values()

    wait_until(is_helped, 3 * PATIENCE_S)
    owners = fleet.owners(0)
    assert {"old": 2, "new": 2} == Counter(owners[shard] for shard in sick_shards)
    assert all(owners[shard] == shares[shard] for shard in shares.keys() - sick_shards)
    assert [] == [(step, after) for step, after in fleet.pairs() if after[2] < step[2]]
    assert [] == [
        (step, after) for step, after in fleet.pairs() if after[2] == step[2] and after[3] != step[3]
    ]

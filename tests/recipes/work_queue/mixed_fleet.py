"""
Pools and consumers of the last release share a queue, while they are killed and paused, and the server restarts.

It needs the git history, and is part of ``python -m tests.tools.full work-queue``.
"""

import os
import signal
import sys
from collections import defaultdict
from itertools import count, islice, pairwise
from pathlib import Path

import pytest

from tests.releases.samples import LAST
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, wait_until
from tests.tools.bench.revisions import unpacked
from zkcoord import Coordinator
from zkcoord.recipes import WorkQueue

pytestmark = pytest.mark.system

ITEMS = int(os.environ.get("ZKCOORD_QUEUE_ITEMS", "1000"))

WAYS = "threads", "asyncio", "claim"


@pytest.fixture
def fleet(own_zookeeper, tmp_path):
    """Three consumers of each way, each with its `way` and its `log`."""
    program, started = str(Path(__file__).with_name("fleet_worker.py")), []
    with unpacked(LAST) as folders:
        old, new = folders.values()
        for number, way in enumerate(WAYS * 3):
            log = tmp_path / f"{number}.log"
            log.touch()
            started.append(
                programs.start(
                    [
                        sys.executable,
                        program,
                        old if way == "claim" else new,
                        way,
                        own_zookeeper.hosts,
                        "/q",
                        str(log),
                    ]
                )
            )
            started[-1].way, started[-1].log = way, log
        yield started
        for one in started:
            one.kill()
            one.wait()


@pytest.mark.timeout(600 + ITEMS // 10)
def test_no_item_is_lost_and_none_has_two_valid_claims(own_zookeeper, fleet):
    numbers, killed, paused, living = count(), fleet[:3], fleet[3:6], fleet[3:]

    def put(items):
        queue.put_many([b"%d" % number for number in islice(numbers, items)], timeout=PATIENCE_S)

    def keep_busy(consumers):
        """Put a part of the items, and more until each of these consumers has done one."""
        sizes = {one.log: one.log.stat().st_size for one in consumers}
        for _ in range(ITEMS // 400):
            put(100)
        wait_until(lambda: put(10) or all(log.stat().st_size > size for log, size in sizes.items()))

    def drain():
        wait_until(lambda: not queue.size(timeout=PATIENCE_S), 2 * PATIENCE_S + ITEMS / 100)

    with Coordinator(own_zookeeper.hosts) as client, WorkQueue("/q", client=client) as queue:
        keep_busy(fleet)
        for one in killed:
            one.kill()
        drain()
        keep_busy(living)
        for one in paused:
            one.send_signal(signal.SIGSTOP)
        drain()  # their sessions expire
        for one in paused:
            one.send_signal(signal.SIGCONT)
        keep_busy(living)
        own_zookeeper.kill()
        own_zookeeper.start()
        drain()
        keep_busy(living)
        pools = [one for one in living if one.way != "claim"]
        for one in pools[:3]:  # while they work
            one.terminate()
        drain()
        pools[3].terminate()
        assert ([0] * 4, []) == ([one.wait(PATIENCE_S) for one in pools], queue.dead())

    claims = defaultdict(list)
    for one in fleet:
        for data, token, began, ended in map(str.split, one.log.read_text().splitlines()):
            claims[int(data)].append((int(token), float(began), float(ended)))
    assert set(range(next(numbers))) == set(claims)
    pairs = [pair for each in claims.values() for pair in pairwise(sorted(each))]
    assert [] == [(earlier, later) for earlier, later in pairs if earlier[2] >= later[1]]
    print(f"{len(claims)} items, {len(pairs)} done again")

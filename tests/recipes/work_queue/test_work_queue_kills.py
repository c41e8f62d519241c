"""
Eight consumers in processes of their own, of which three are killed with an item in their hands.

``ZKCOORD_QUEUE_ITEMS`` sets how many items there are; ``python -m tests.tools.full work-queue`` does the full count.
"""

import asyncio
import itertools
import os
import subprocess
import sys
import threading
import time
from collections import defaultdict
from pathlib import Path
from typing import IO

import pytest

from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Coordinator
from zkcoord.recipes import AsyncWorkQueue, WorkQueue

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[3]
ITEMS = int(os.environ.get("ZKCOORD_QUEUE_ITEMS", "300"))
CONSUMERS, VICTIMS = 8, 3
SESSION_S = 4.0

#: Puts that are under way at once.
AT_ONCE = 500


class Consumer:
    """One process, and what it has noted: (data, attempt, token) of what it has claimed, done and lost."""

    def __init__(self, hosts: str, path: str, hang_at: int, front: str) -> None:
        self.claimed: list[tuple[str, int, int]] = []
        self.done: list[tuple[str, int, int]] = []
        self.lost: list[tuple[str, int, int]] = []
        self.hangs = hang_at
        self.is_ready = threading.Event()
        self.process = programs.start(
            [
                *(sys.executable, "-m", "tests.recipes.work_queue.queue_worker"),
                *(hosts, path, str(SESSION_S), str(hang_at), front),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
        )
        assert self.process.stdout is not None
        self.reader = threading.Thread(target=self.read, args=(self.process.stdout,), daemon=True)
        self.reader.start()

    def read(self, output: IO[str]) -> None:
        with output:
            for line in output:
                if line == "ready\n":
                    self.is_ready.set()
                elif line.endswith("\n"):  # else it was killed in the middle of it
                    what, data, attempt, token = line.split()
                    noted = {"claim": self.claimed, "done": self.done, "lost": self.lost}[what]
                    noted.append((data, int(attempt), int(token)))

    @property
    def is_hanging(self) -> bool:
        return self.hangs == len(self.claimed)

    def kill(self) -> None:
        self.process.kill()
        self.end()

    def end(self) -> int:
        assert self.process.stdin is not None
        self.process.stdin.close()
        code = self.process.wait(2 * PATIENCE_S)
        self.reader.join(PATIENCE_S)
        return code


def fill(hosts: str, path: str, count: int) -> None:
    async def put() -> None:
        async with Coordinator(hosts) as coordinator, AsyncWorkQueue(path, client=coordinator) as queue:
            for start in range(0, count, AT_ONCE):
                some = range(start, min(start + AT_ONCE, count))
                await asyncio.gather(*(queue.put(b"%d" % number, timeout=60.0) for number in some))

    asyncio.run(put())


@pytest.mark.servers("real")
@pytest.mark.timeout(180 + ITEMS // 10)
def test_every_item_is_done_though_three_consumers_are_killed(hosts, coordinator, path):
    queue = WorkQueue(path, client=coordinator)
    hang_at = [1 + victim * ITEMS // (16 * CONSUMERS) for victim in range(VICTIMS)]
    count = itertools.count(ITEMS)

    def more():
        """A few more, should the others have been so quick that a victim got too little."""
        if VICTIMS >= queue.size():
            for number in itertools.islice(count, CONSUMERS):
                queue.put(b"%d" % number)

    consumers = [
        Consumer(hosts, path, at, "asyncio" if number % 2 else "threads")
        for number, at in enumerate(hang_at + [0] * (CONSUMERS - VICTIMS))
    ]
    try:
        # All are there before there is anything to do, so that each gets its share, however slowly it began.
        assert all(consumer.is_ready.wait(4 * PATIENCE_S) for consumer in consumers)
        began = time.monotonic()
        fill(hosts, path, ITEMS)
        filled = time.monotonic()
        for victim in consumers[:VICTIMS]:
            wait_until(lambda victim=victim: victim.is_hanging or more(), 60 + ITEMS / 50)
            victim.kill()
        wait_until(lambda: 0 == queue.size(), 60 + ITEMS / 50)
        ended = time.monotonic()
        assert [0] * (CONSUMERS - VICTIMS) == [consumer.end() for consumer in consumers[VICTIMS:]]
    finally:
        for consumer in consumers:
            if consumer.process.poll() is None:
                consumer.kill()

    claims = defaultdict(list)
    for consumer in consumers:
        for data, attempt, token in consumer.claimed:
            claims[data].append((token, attempt))
    done = [data for consumer in consumers for data, _, _ in consumer.done]
    assert {str(number) for number in range(next(count))} == set(done)
    for data, each in claims.items():
        # One that was killed between its claim and its note is a gap.
        attempts = [attempt for _, attempt in sorted(each)]
        assert sorted(set(attempts)) == attempts, (data, each)
    in_hand = [consumer.claimed[-1][0] for consumer in consumers[:VICTIMS]]
    for data in in_hand:
        assert 2 <= max(attempt for _, attempt in claims[data]), claims[data]
    assert len(done) - len(set(done)) <= VICTIMS + sum(len(consumer.lost) for consumer in consumers)
    wait_until(lambda: [] == coordinator.client.get_children(f"{path}/consumers"))
    assert [] == coordinator.client.get_children(f"{path}/claims")
    shares = [len(consumer.done) for consumer in consumers]
    print(
        f"{len(set(done))} items, {ITEMS} of them put in within {filled - began:.1f} s, all done {ended - began:.1f} s"
        f" after the first put by {shares},"
        f" {sum(len(each) > 1 for each in claims.values())} redelivered, {len(done) - len(set(done))} done twice"
    )

"""`Partitioner` while its members, processes of their own, are killed and paused."""

import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import IO

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

from tests.support.checks.shards import Notes
from tests.support.samples.seeds import SEED
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, ROOM_S, wait_until
from zkcoord.recipes.partitioner import assign

pytestmark = pytest.mark.timing

ROOT = Path(__file__).parents[3]
STRIKES = int(os.environ.get("ZKCOORD_PARTITION_STRIKES", "3"))
MEMBERS = 5 if STRIKES < 10 else 20

SESSION_S = 2.0
SHARDS = 12

#: Every shard is owned again within one session time and this; the rest is room for a loaded machine.
OWNED_AFTER_S = 1.0


class Processes:
    """Members in processes, and what they noted."""

    def __init__(self, hosts: str, path: str, count: int) -> None:
        self._hosts, self._path, self._names = hosts, path, 0
        self.notes = Notes()
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self._readers: list[threading.Thread] = []
        for _ in range(count):
            self.add()

    def add(self) -> None:
        name, front = f"p{self._names}", "asyncio" if self._names % 2 else "threads"
        self._names += 1
        arguments = [self._hosts, self._path, str(SHARDS), name, str(SESSION_S), front]
        process = self.processes[name] = programs.start(
            [sys.executable, "-m", "tests.recipes.partitioner.member", *arguments],
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
        )
        assert process.stdout is not None
        self._readers.append(threading.Thread(target=self._read, args=(process.stdout,), daemon=True))
        self._readers[-1].start()

    def _read(self, output: IO[str]) -> None:
        with output:
            for line in output:
                if line.endswith("\n"):  # else it was killed in the middle of it
                    what, shard, token, at = line.split()
                    self.notes(what, int(shard), int(token), float(at))

    def close(self) -> None:
        for process in self.processes.values():
            process.send_signal(signal.SIGCONT)
            process.kill()
            process.wait(PATIENCE_S)
        for reader in self._readers:
            reader.join(PATIENCE_S)


@pytest.mark.slow
@pytest.mark.servers("real")
@pytest.mark.timeout(180 + 20 * STRIKES)
def test_no_shard_has_two_owners_and_none_is_without_for_long(hosts: str, zk: KazooClient, path: str) -> None:
    """
    Members are killed and paused; ``python -m tests.tools.full partitions`` plays the full count with twenty members.
    """
    draw = random.Random(SEED)
    stage = Processes(hosts, path, MEMBERS)

    def owners() -> dict[int, str]:
        """Which member holds which shard, as the server has it; what nobody holds is left out."""
        found = {}
        for shard in range(SHARDS):
            place = f"{path}/shard-{shard:05d}"
            with suppress(NoNodeError):
                queue = sorted(zk.get_children(place), key=lambda name: name[-10:])
                if queue:
                    found[shard] = json.loads(zk.get(f"{place}/{queue[0]}")[0])["label"]
        return found

    def is_settled() -> bool:
        """Whether all members are there, and each has its share."""
        with suppress(NoNodeError):
            members = zk.get_children(f"{path}/members")
            return set(members) == set(stage.processes) and owners() == assign(SHARDS, members)
        return False

    def newest() -> dict[int, int]:
        found: dict[int, int] = {}
        for shard, token in list(stage.notes.begun):
            found[shard] = max(token, found.get(shard, 0))
        return found

    try:
        for _ in range(STRIKES):
            wait_until(is_settled, 6 * PATIENCE_S)
            wait_until(lambda: SHARDS == len(newest()))
            name = draw.choice(sorted(set(owners().values())))
            lost = {shard for shard, owner in owners().items() if owner == name}
            struck, before = time.monotonic(), newest()
            process = stage.processes[name]
            is_kill = draw.random() < 0.5
            if is_kill:
                process.kill()
                process.wait(PATIENCE_S)
                del stage.processes[name]
            else:
                process.send_signal(signal.SIGSTOP)
            wait_until(
                lambda lost=lost, before=before: all(newest()[shard] > before[shard] for shard in lost),
                3 * PATIENCE_S,
            )  # type: ignore[misc]
            after = max(
                (
                    at
                    for (shard, token), at in stage.notes.begun.items()
                    if shard in lost and token == newest()[shard]
                ),
                default=struck,
            )
            how = "killed" if is_kill else "paused"
            print(f"{name} {how} with {len(lost)} shards: all owned after {after - struck:.2f} s")
            assert after - struck < SESSION_S + OWNED_AFTER_S + ROOM_S
            if is_kill:
                stage.add()
            else:
                process.send_signal(signal.SIGCONT)
    finally:
        stage.close()
    stage.notes.check()

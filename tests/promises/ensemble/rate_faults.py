"""
The long run ``rate-ensemble``: processes share rate limits on three real servers, which lose their leader.

The processes have wrong clocks, cancel their calls, lose replies, and are killed and frozen.
"""

import json
import os
import random
import signal
import sys
import time
from collections import Counter, defaultdict
from contextlib import ExitStack

import pytest

from tests.promises.ensemble import rate_caller
from tests.promises.ensemble.conftest import started
from tests.promises.ensemble.rate_caller import SESSION_S, WINDOWS, Start
from tests.support.faults.link import Link
from tests.support.samples.seeds import SEED
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.system

FAULTS = int(os.environ.get("ZKCOORD_RATE_FAULTS", "6"))
PROCESSES = 3

#: The servers round their times to milliseconds.
ROUNDING_S = 0.005


def fullest_window(starts, name, per):
    """
    Return the most weight that provably lies in one window of this name.

    A start happens between its call and its return, however late a reply or a frozen process is. So the calls that lie
    wholly within `per` seconds have all started in one window.
    """
    fullest = 0
    for first in starts:
        end = first.called_at + per - ROUNDING_S
        within = [start for start in starts if first.called_at <= start.called_at and start.returned_at < end]
        fullest = max(fullest, sum(start.weights[name] for start in within))
    return fullest


def fullest_windows(starts):
    """Return the weight of the fullest window of any path, by the kind of limit and the window's name."""
    starts_by_limit = defaultdict(list)
    for start in starts:
        starts_by_limit[start.kind, start.path].append(start)
    fullest = Counter()
    for (kind, _), own_starts in starts_by_limit.items():
        for name, window in WINDOWS[kind].items():
            fullest[kind, name] = max(fullest[kind, name], fullest_window(own_starts, name, window.per))
    return fullest


class Fleet:
    """The calling processes, and the faults that strike them and their servers."""

    def __init__(self, ensemble, links, log):
        self._ensemble = ensemble
        self._links = links
        self._log = log
        self._draw = random.Random(SEED)
        self._processes = [self._start_process() for _ in range(PROCESSES)]

    def _start_process(self):
        hosts = ",".join(f"127.0.0.1:{link.port}" for link in self._links)
        clock_ahead_s = self._draw.choice([0, -(10**8), 10**8])
        arguments = hosts, self._log, str(clock_ahead_s), str(self._draw.random())
        return programs.start([sys.executable, "-P", rate_caller.__file__, *arguments])

    def close(self):
        for process in self._processes:
            process.kill()
            process.wait()

    def starts(self):
        *whole_lines, _ = self._log.read_text().split("\n")
        return [Start(*json.loads(line)) for line in whole_lines]

    def wait_until_working(self):
        """Wait for a new start of each process, and for one in each kind of limit."""
        since = time.monotonic()

        def is_working():
            assert all(process.poll() is None for process in self._processes), (
                "a caller has failed: see stderr"
            )
            new_starts = [start for start in self.starts() if start.returned_at > since]
            pids = {start.pid for start in new_starts}
            kinds = {start.kind for start in new_starts}
            return kinds == WINDOWS.keys() and all(process.pid in pids for process in self._processes)

        wait_until(is_working, 2 * PATIENCE_S)

    def kill_a_process(self):
        process = self._processes.pop(self._draw.randrange(PROCESSES))
        process.kill()
        assert -signal.SIGKILL == process.wait(), "a caller has failed: see stderr"
        self._processes.append(self._start_process())

    def freeze_a_process(self):
        process = self._draw.choice(self._processes)
        process.send_signal(signal.SIGSTOP)
        time.sleep(self._draw.uniform(0.1, 3 * SESSION_S))
        process.send_signal(signal.SIGCONT)

    def lose_replies(self):
        for link in self._links:
            link.stall(answers=True)
        time.sleep(self._draw.uniform(0.05, 1))
        for link in self._links:
            link.restore()

    def kill_the_leader(self):
        self._ensemble.leader().kill()
        self.wait_until_working()
        self._ensemble.revive()

    def freeze_the_leader(self):
        self._ensemble.leader().pause()
        self.wait_until_working()
        self._ensemble.revive()

    def desert_the_leader(self):
        """For a while, two servers call themselves leader."""
        with self._ensemble.deserted(self._ensemble.leader()):
            self.wait_until_working()
        self._ensemble.wait_until_serving()


def test_the_check_counts_only_calls_within_one_window():
    def fullest(*times):
        starts = [Start(1, "single", "/rate", {"main": 1}, *call) for call in times]
        return fullest_windows(starts)["single", "main"]

    assert 2 == fullest((0, 0.1), (1.3, 1.4))
    assert 1 == fullest((0, 0.1), (1.3, 1.6))


@pytest.mark.timeout(240 + 30 * FAULTS)
def test_no_window_exceeds_its_count(tmp_path):
    log = tmp_path / "starts.jsonl"
    log.touch()
    draw = random.Random(SEED)
    with ExitStack() as stack:
        ensemble = stack.enter_context(started(tick_time_ms=500, sync_limit=5))
        links = [stack.enter_context(Link(member.client_port)) for member in ensemble.members]
        fleet = Fleet(ensemble, links, log)
        stack.callback(fleet.close)
        fleet.wait_until_working()
        faults = [fleet.kill_the_leader, fleet.freeze_the_leader, fleet.desert_the_leader]
        faults += [fleet.kill_a_process, fleet.freeze_a_process, fleet.lose_replies]
        faults += draw.choices(faults, [1, 1, 1, 3, 2, 4], k=max(0, FAULTS - len(faults)))
        draw.shuffle(faults)
        for fault in faults:
            time.sleep(draw.uniform(0, 0.5))
            fault()
            fleet.wait_until_working()

    starts = fleet.starts()
    fullest = fullest_windows(starts)
    print(f"\n{len(starts)} starts under {len(faults)} faults; the fullest windows: {dict(fullest)}")
    for (kind, name), weight in fullest.items():
        assert weight <= WINDOWS[kind][name].count, f"{kind}, {name}: see {log}"
    assert WINDOWS["quota"]["main"].count == fullest["quota", "main"], "the callers never filled a window"

"""
Seeded hosts of all callers share a job, while hosts die, pause and are cut off, records vanish, reads lag,
connects are slow, and requests arrive late.

``ZKCOORD_JOB_SEEDS=5000`` runs more seeds.
"""

import logging
import os
from collections import Counter, defaultdict

import pytest

from tests.support.virtual_time.faulty_store import FaultyStore
from tests.support.virtual_time.late_network import LateNetwork
from tests.support.virtual_time.virtual import VirtualTime
from tests.support.virtual_time.virtual_hosts import CALLERS, Fleet, prepare
from zkcoord import quote
from zkcoord._runtime import clock
from zkcoord.recipes import SlotName
from zkcoord.recipes._jobs.slots import slot_at

SEEDS, BATCHES = int(os.environ.get("ZKCOORD_JOB_SEEDS", "60")), 15
PERIOD_S = 10.0

# Hosts die with their grants and loops. One whose clock is wrong is told so.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::zkcoord.recipes.SlotWarning")


class Simulation:
    def __init__(self, virtual, network):
        self.virtual, self.random = virtual, virtual.random
        self.memory = FaultyStore(virtual)
        self.fleet = Fleet(virtual, self.memory, self.script)
        self.calls = defaultdict(list)  # by slot, oldest first: host, call, whether it fails everywhere
        self.recorded = set()  # slots whose record has said "done" since records last vanished
        self.vanished_at = 0.0
        self.faults, self.problems = Counter(), []
        pick = self.random.choice
        self.failing, self.at_step = pick((0, 0.3, 0.9)), pick((0, 0.01, 0.05))
        self.memory.lag_s, self.memory.latency_s = pick((0, 0.2, 30)), pick((0.001, 0.05))
        self.memory.before = self.memory.after = self.step
        self.wire, late = network.wire, pick((0, 0, 0.1))
        network.connect_s = lambda: self.delay_s("slow connect", late)
        network.delay_s = lambda _: self.delay_s("late request", late)

    def delay_s(self, kind, chance):
        if self.random.random() >= chance:
            return 0.0
        self.faults[kind] += 1
        return self.random.choice((0.1, 0.6, 2.1, 3.3))

    def script(self, work):
        # A host cannot know at once that its lock has vanished, so it may begin what it had been about to.
        if quote(work.slot) in self.recorded and work.grant._hold.granted_at > self.vanished_at + 1:
            self.problems.append(f"{work.host} runs {work.slot} again")
        work.takes_s = self.random.choice((0.0, 0.5, 2.0, 2.0, 25.0))
        work.code = 3 * (self.random.random() < self.failing)

    def step(self, kind):
        outcomes = {name: one["outcome"] for name, one in self.fleet.records().items()}
        if undone := [name for name in self.recorded if outcomes.get(name) == "running"]:
            self.problems.append(f"{undone} was done, and is running again")
        self.recorded |= {name for name, outcome in outcomes.items() if outcome == "done"}
        is_of_host = self.virtual.host is not self.wire
        if kind in ("read", "put", "write") and is_of_host and self.random.random() < self.at_step:
            self.fault(self.virtual.host)

    def fault(self, host):
        kind = self.random.choice(("kill", "pause", "cut", "down", "lose_all", "lose_records", "lose_slots"))
        self.faults[kind] += 1
        if kind.startswith("lose"):
            self.recorded.clear()
            self.vanished_at = self.virtual.now
            getattr(self.fleet if kind == "lose_slots" else self.memory, kind)()
        elif kind == "kill":
            host.kill()
        elif not host.is_dead:
            act = self.memory.go_down if kind == "down" else getattr(host, kind)
            act(self.random.choice((1.0, 7.0, 20.0)))

    def run(self):
        pick, virtual = self.random.choice, self.virtual
        is_named, attempts, first = pick((True, False)), pick((1, 2, 3)), virtual.wall()
        for number in range(pick((1, 2, 3))):
            virtual.sleep_until(first + number * PERIOD_S)
            slot = SlotName(f"n{number}") if is_named else "10s"
            name = slot_at(slot, clock.local()).name
            for _ in range(pick((1, 2, 3))):
                host, caller = virtual.new_host(), pick(CALLERS)
                host.ahead_s, is_strict = pick((0, 0, -1, 1)), "RunOnce" in caller or pick((True, False))
                options = {
                    "attempts": attempts,
                    "retry_delay": 2,
                    **({} if is_strict else {"fail_everywhere": False}),
                    "timeout": pick((None, None, 9)),
                }
                self.calls[name].append((host, self.fleet.start(caller, slot, host, **options), is_strict))
                virtual.sleep(pick((0, 0, 0.1, 1)))
            for _ in range(pick((0, 1, 2))):
                virtual.sleep(self.random.uniform(0, 2))
                self.fault(pick([one[0] for calls in self.calls.values() for one in calls]))
        everybody, until = [one for calls in self.calls.values() for one in calls], virtual.now + 1_000
        virtual.wait(lambda: all(host.is_dead or call.done() for host, call, _ in everybody), until)
        self.memory.before = self.memory.after = id
        self.check()
        return self.problems

    def check(self):
        codes = {
            name: [call.result(0) if call.done() or not host.is_dead else 137 for host, call, _ in calls]
            for name, calls in self.calls.items()
        }
        works, names = self.fleet.works, [*self.calls]
        for at, name in enumerate(names):
            is_finished = any(one.is_finished for one in works if one.slot == name)
            # A newer slot that has waited, and then failed to begin, replaces it as well: that failure is heard.
            newer = [] if isinstance(name, SlotName) else names[at + 1 :]
            is_replaced = any(one.slot in newer for one in works) or any(any(codes[one]) for one in newer)
            claims = [
                is_strict and not code
                for code, (*_, is_strict) in zip(codes[name], self.calls[name], strict=True)
            ]
            if not is_finished and not is_replaced and (any(claims) or not any(codes[name])):
                self.problems.append(f"nobody has finished {name}, but the exit codes are {codes[name]}")
            told = [outcome for slot, outcome, _ in self.fleet.ends if slot == name]
            if "done" in told and not is_finished:
                self.problems.append(f"on_end says that {name} is done")
            if len(told) > 1 and not self.vanished_at:
                self.problems.append(f"on_end of {name} has run for {told}")
            if is_finished and not self.faults and told != ["done"]:
                self.problems.append(f"{name} is done without a fault, but on_end has run for {told}")


@pytest.mark.parametrize("batch", range(BATCHES))
def test_no_slot_is_lost_in_silence_or_run_after_its_record(batch, monkeypatch, caplog):
    prepare(monkeypatch)
    caplog.set_level(logging.CRITICAL, "zkcoord")
    faults = Counter()
    for seed in range(batch, SEEDS, BATCHES):
        with VirtualTime(seed=seed) as virtual, LateNetwork(virtual) as network:
            monkeypatch.setattr("zkcoord._stores.zookeeper.znodes.waits_async._random", virtual.random)
            simulation = Simulation(virtual, network)
            try:
                problems = [*simulation.run()]  # now: threads that are ended may add more
            except Exception as error:
                error.add_note(f"seed {seed}")
                raise
        assert not problems, f"seed {seed}, with {dict(simulation.faults)}"
        faults += simulation.faults
    assert faults

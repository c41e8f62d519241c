"""Each recipe has a program in ``recipes/``, which does what its README says and stands in the manual word for word."""

import json
import signal
import socket
import subprocess
import sys

import pytest

from tests.support.checks.manual import PAGES, REPOSITORY
from tests.support.subprocesses import programs
from tests.support.subprocesses.doc_pages import read_blocks
from tests.support.subprocesses.terminals import terminal as terminal
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord.recipes.__main__ import listing
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.znodes import Deadline

FOLDER = REPOSITORY / "recipes"

#: The program of each recipe.
PROGRAMS = {
    "barrier": "wait_at_a_barrier",
    "config_watch": "follow_a_setting",
    "counter": "count_and_number",
    "group": "know_the_others",
    "leader_election": "elect_a_leader",
    "optimistic": "update_without_a_lock",
    "partitioner": "share_shards",
    "rate_limit": "share_a_rate",
    "reservation": "restart_a_fleet",
    "run_once": "run_a_job_once",
    "scheduled": "call_a_function_once",
    "scheduler": "schedule_a_function",
    "service_registry": "register_a_service",
    "stripes": "lock_many_keys",
    "work_queue": "share_work",
    "worker_id": "number_the_workers",
}


def test_each_recipe_has_a_program_that_hides_no_module():
    names = set(PROGRAMS.values())

    assert {name for name, _ in listing()} == PROGRAMS.keys(), "each recipe needs a row in PROGRAMS, above"
    assert {path.stem for path in FOLDER.glob("[!_]*.py")} == names
    assert set() == names & {path.stem for path in (REPOSITORY / "zkcoord" / "recipes").iterdir()}


def test_manual_shows_each_program():
    shown = {block.code for page in PAGES for block in read_blocks(page)}

    for path in FOLDER.glob("[!_]*.py"):
        assert path.read_text("utf-8") in shown, f"no page of docs/ shows {path.name} word for word"
        assert f"[{path.name}]" in (FOLDER / "README.md").read_text("utf-8"), "it needs a row there"


def test_readme_leads_to_the_programs():
    assert "](recipes/README.md)" in (REPOSITORY / "README.md").read_text("utf-8")


@pytest.fixture
def start(terminal):
    return lambda name, *arguments, **options: terminal(FOLDER / f"{name}.py", *arguments, **options)


# --- programs that run until they are stopped; test_work_queue_page.py has share_work.py

each_signal = pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM], ids=["Ctrl-C", "TERM"])
LEADING = r"leading with token (\d+)"


@pytest.mark.system
@each_signal
def test_one_standby_takes_over_from_the_leader(start, signum, zk, root):
    first = start("elect_a_leader")
    token = int(first.wait_for(LEADING))
    others = {start("elect_a_leader") for _ in range(2)}
    wait_until(lambda: 3 == len(zk.get_children(f"{root}/examples/scheduler")))
    assert not any(one.shows(LEADING) for one in others)

    assert 0 == first.stop(signum)

    assert first.shows("no longer leading")
    assert 2 == len(zk.get_children(f"{root}/examples/scheduler"))
    (leader,) = wait_until(lambda: [one for one in others if one.shows(LEADING)])
    (standby,) = others - {leader}
    assert token < int(leader.wait_for(LEADING))
    assert 0 == standby.stop(signum)
    assert ["standing by"] == standby.shows(".*")


@pytest.mark.system
def test_paused_leader_is_replaced_and_stands_by_again(start):
    first = start("elect_a_leader")
    first.wait_for(LEADING)
    first.process.send_signal(signal.SIGSTOP)
    second = start("elect_a_leader")
    second.wait_for(LEADING)

    first.process.send_signal(signal.SIGCONT)

    first.wait_for("no longer leading")
    second.stop()
    wait_until(lambda: 2 == len(first.shows(LEADING)))


def shards_of(member):
    last_events = {int(shard): event for event, shard in member.shows(r"(took|gave up) shard (\d)")}
    return {shard for shard, event in last_events.items() if event == "took"}


def divide_the_shards(members, sizes):
    shares = [shards_of(member) for member in members]
    return sizes == sorted(map(len, shares)) and set(range(8)) == set().union(*shares)


@pytest.mark.system
@each_signal
def test_shards_are_shared_and_taken_over(start, signum):
    first = start("share_shards")
    wait_until(lambda: divide_the_shards([first], [8]))
    others = [start("share_shards") for _ in range(2)]
    wait_until(lambda: divide_the_shards([first, *others], [2, 3, 3]))

    assert 0 == first.stop(signum)

    assert set() == shards_of(first)
    wait_until(lambda: divide_the_shards(others, [4, 4]))


@pytest.mark.system
@pytest.mark.parametrize(("name", "threads"), [("share_shards", 8), ("share_work", 2)])
def test_unbuffered_threads_write_whole_lines(start, hosts, root, name, threads):
    assert 0 == start("share_work", "a", "b").finish()
    env = {**programs.environment(), "ZKCOORD_HOSTS": hosts + root, "PYTHONUNBUFFERED": "1"}
    screen, stdout = socket.socketpair(type=socket.SOCK_DGRAM)  # it keeps the writes apart
    screen.settimeout(PATIENCE_S)
    writes = iter(lambda: screen.recv(1000), None)
    of_threads = (one for one in writes if one.strip() not in (b"", b"waiting for items"))

    with (
        screen,
        stdout,
        programs.start([sys.executable, FOLDER / f"{name}.py"], env=env, stdout=stdout) as program,
    ):
        try:
            written = [next(of_threads) for _ in range(threads)]
            program.terminate()
            written += [next(of_threads) for _ in range(threads)]
        finally:
            program.kill()

    assert [] == [one for one in written if not one.endswith(b"\n")]


@pytest.mark.system
@each_signal
def test_waiting_worker_gets_the_number_of_a_stopped_one(start, signum):
    workers = [start("number_the_workers") for _ in range(2)]
    by_number = {one.wait_for(r"worker (\d) of 2"): one for one in workers}
    assert {"0", "1"} == by_number.keys()
    patient, impatient = (start("number_the_workers") for _ in range(2))
    patient.wait_for("waiting for a number")
    impatient.wait_for("waiting for a number")

    assert 128 + signum == impatient.stop(signum)
    assert 128 + signum == by_number["1"].stop(signum)

    assert "1" == patient.wait_for(r"worker (\d) of 2")


@pytest.mark.system
def test_worker_that_loses_its_number_gets_one_again(start, zk, root):
    worker = start("number_the_workers")
    worker.wait_for("worker 0 of 2")

    (holder,) = zk.get_children(f"{root}/examples/workers/0")
    zk.delete(f"{root}/examples/workers/0/{holder}")

    wait_until(lambda: ["lost the number", "waiting for a number", "worker 0 of 2"] == worker.shows(".*")[2:])


def customers_of(members):
    """Wait until the members count just each other, and return the customers of each."""
    wait_until(lambda: all([str(len(members))] == one.shows(r"members: (\d).*")[-1:] for one in members))
    shares = [set(json.loads(one.wait_for(".* my customers: (.*)"))) for one in members]
    assert list(range(12)) == sorted(customer for share in shares for customer in share)
    return shares


@pytest.mark.system
@each_signal
def test_members_divide_the_customers_of_one_that_leaves(start, signum, zk, root):
    members = [start("know_the_others") for _ in range(3)]
    before = customers_of(members)

    assert 128 + signum == members.pop().stop(signum)

    assert 2 == len(zk.get_children(f"{root}/examples/caches"))
    assert all(old <= new for old, new in zip(before[:2], customers_of(members), strict=True))


def list_each_other(instances):
    ports = {int(one.wait_for(r"registered port (\d+)")) for one in instances}
    return all(ports == set(json.loads(one.wait_for("ports: (.*)"))) for one in instances)


@pytest.mark.system
@each_signal
def test_stopped_instance_disappears_from_the_lists(start, signum, zk, root):
    instances = [start("register_a_service") for _ in range(3)]
    wait_until(lambda: list_each_other(instances))

    assert 128 + signum == instances.pop().stop(signum)

    assert 2 == len(zk.get_children(f"{root}/examples/services/orders"))
    wait_until(lambda: list_each_other(instances))


@pytest.mark.system
@each_signal
def test_followers_print_a_new_setting_and_warn_of_a_bad_one(start, signum):
    followers = [start("follow_a_setting") for _ in range(3)]
    wait_until(lambda: all(one.shows("limit: None") for one in followers))

    assert 0 == start("follow_a_setting", "100").finish()
    wait_until(lambda: all(one.shows("limit: 100") for one in followers))
    assert 0 == start("follow_a_setting", "many").finish()
    wait_until(lambda: all("config.unreadable" in one.errors.read_text() for one in followers))

    for one in followers:
        assert 128 + signum == one.stop(signum)
        assert ["None", "100"] == one.shows("limit: (.*)")


@pytest.mark.system
def test_barrier_holds_workers_back_only_while_it_is_shut(start):
    assert 0 == start("wait_at_a_barrier").finish()
    assert 0 == start("wait_at_a_barrier", "shut").finish()
    workers = [start("wait_at_a_barrier") for _ in range(3)]
    wait_until(lambda: all(one.shows("waiting") for one in workers))
    assert 1 == start("wait_at_a_barrier", "opne").finish()
    assert -signal.SIGINT == workers.pop().stop(signal.SIGINT)
    assert [None, None] == [one.process.poll() for one in workers]

    assert 0 == start("wait_at_a_barrier", "open").finish()

    for one in workers:
        assert 0 == one.finish()
        assert one.shows("the barrier is open")


# --- programs that end by themselves


@pytest.fixture
def race(start, proxy):
    """``race(name)`` runs a program three times at once, and returns the terminal that shows all their output."""

    def race(name):
        # Without a common start and a slow network, one would be done before the next has connected.
        proxy.black_hole()
        racers = [start(name, screen="shared", hosts=proxy.hosts) for _ in range(3)]
        assert proxy.wait_for_connections(3, PATIENCE_S)
        proxy.delay(to_client=0.03)
        proxy.restore(deliver=True)
        assert [0, 0, 0] == [one.finish() for one in racers]
        return racers[0]

    return race


@pytest.mark.system
def test_hits_add_up_and_order_numbers_differ(race):
    screen = race("count_and_number")

    assert ["1", "2", "3"] == sorted(screen.shows("hits: (.*)"))
    assert 3 == len(set(screen.shows("order: (.*)")))


@pytest.mark.system
def test_each_process_adds_itself_to_the_list(race):
    lists = race("update_without_a_lock").shows("b'(.*)'")

    assert [1, 2, 3] == sorted(len(set(json.loads(one))) for one in lists)


@pytest.mark.system
def test_processes_bill_a_customer_in_turn(race):
    screen = race("lock_many_keys")

    assert ["billing", "billed"] * 3 == screen.shows(r"(\w+) ada.*") == screen.shows(r"(\w+) grace.*")
    assert 2 == len(set(screen.shows(".* under (.*)")))


@pytest.mark.system
def test_one_call_sends_the_report(start, race, coordinator, root):
    lock = Job(f"{root}/examples/jobs/report", coordinator).lock()
    with lock:  # the job itself is too short for racers to meet in it
        early = start("call_a_function_once")
        wait_until(lambda: early.shows(".+") or 2 == len(lock.queue()))
        with pytest.raises(subprocess.TimeoutExpired):
            early.process.wait(1.0)
        early.process.send_signal(signal.SIGINT)
        early.process.wait(PATIENCE_S)

    results = race("call_a_function_once").shows(".* call: (.*)")

    runs = Job(f"{root}/examples/jobs/report", coordinator).read_history(Deadline(PATIENCE_S)).runs
    hours = len({run.slot for run in runs})  # the next one may have begun meanwhile
    assert hours in (1, 2)
    assert ["None"] * (6 - hours) + ["sent"] * hours == sorted(results)


@pytest.mark.system
def test_one_call_does_the_billing(start, race, coordinator, root):
    with Job(f"{root}/examples/jobs/billing", coordinator).lock():
        early = start("run_a_job_once")
        assert (0, ["busy", "busy"]) == (early.finish(), early.shows(".*"))

    lines = race("run_a_job_once").shows(".*")

    assert ["billing", "ran"] == [line for line in lines if line not in ("busy", "done")]


@pytest.mark.system
def test_each_scheduled_run_happens_in_one_process(race):
    slots = race("schedule_a_function").shows(r"process \d+ runs (.*)")

    assert 0 < len(slots) == len(set(slots))

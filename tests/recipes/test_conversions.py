"""Jobs and work queues as release ce55082 stores them, and records of a newer release."""

import asyncio
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count

import pytest

from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError, ConnectionLostError, QueueConflictError, ZkSemaphore, recipes
from zkcoord._stores.zookeeper.locks.grant import Transaction
from zkcoord._stores.zookeeper.znodes import calls as znodes
from zkcoord.recipes import AsyncRunOnce, AsyncWorkQueue, RunOnce, WorkQueue
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.recipes._jobs.slots import Slot

SLOTS = ["2026-11", "Zoë / 12"]
ITEMS = [(b"urgent", 1, 1), (b"tried", 100, 4), (b"plain", 100, 1)]


class Killed(BaseException):
    pass


def old_job(zk, path, slots=SLOTS):
    zk.create(path, json.dumps({"v": 1, "recipe": "run-once", "slots": slots}).encode(), makepath=True)


def outcomes(path, client, slots, **options):
    return [RunOnce(path, client=client, **options).run(lambda _: None, slot=slot).outcome for slot in slots]


def old_item(zk, directory, data, priority=100, due=0, before=0):
    name = f"q-{priority:04d}-{due}-{before}-{data[:12].hex():0>24}-"
    return zk.create(f"{directory}/{name}", data, sequence=True, makepath=True)


def old_queue(zk, path):
    zk.create(path, b'{"v":1,"recipe":"work-queue"}', makepath=True)
    zk.delete(zk.create(old_item(zk, f"{path}/items", b"tried", before=2) + "/claim"))
    old_item(zk, f"{path}/items", b"plain")
    old_item(zk, f"{path}/items", b"urgent", priority=1)
    old_item(zk, f"{path}/items", b"later", due=int(time.time() + 3600) * 1000)
    old_item(zk, f"{path}/dead", b"dead", before=5)


def drain(queue):
    found = []
    while item := queue.try_claim():
        found.append((item.data, item.priority, item.attempt))
        item.ack()
    return found


def test_old_slots_stay_done_and_are_not_forgotten(coordinator, zk, path):
    old_job(zk, path, [*SLOTS, "\ud800"])
    assert ["done", "done"] == outcomes(path, coordinator, SLOTS)
    assert 0 == zk.exists(path).version
    assert ["ran", "ran", "done", "done"] == outcomes(path, coordinator, ["a", "b", *SLOTS], remember=0)
    assert {"v", "recipe", "every", "runs"} == json.loads(zk.get(path)[0]).keys()


def test_a_slot_that_an_old_host_finished_during_the_wait_is_done(coordinator, zk, path):
    old_job(zk, path, [])
    assert Job(path, coordinator).request_slot(Slot("a", 0, 0)).final_state is None
    zk.set(path, b'{"v":1,"recipe":"run-once","slots":["a"]}')
    assert ["done"] == outcomes(path, coordinator, ["a"])


def test_a_damaged_list_of_slots_is_refused(coordinator, zk, path):
    old_job(zk, path, "2026-11")
    with pytest.raises(QueueConflictError, match="slots"):
        outcomes(path, coordinator, ["a"])
    assert 0 == zk.exists(path).version


@pytest.mark.parametrize("is_applied", [False, True])
def test_a_job_is_whole_if_its_conversion_stops(coordinator, zk, path, monkeypatch, is_applied):
    old_job(zk, path)
    commit = Transaction.commit

    def stop(writes):
        if is_applied:
            commit(writes)
        raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(Transaction, "commit", stop)
        with pytest.raises(Killed):
            outcomes(path, coordinator, ["a"])
    assert ["ran", "done", "done"] == outcomes(path, coordinator, ["a", *SLOTS], busy="wait")


@pytest.mark.slow
@pytest.mark.servers("embedded")
@pytest.mark.parametrize("fault", [Killed(), ConnectionLostError("cut", maybe_applied=True)], ids=repr)
def test_a_queue_is_whole_after_a_fault_at_each_write(coordinator, zk, path, monkeypatch, fault):
    write = znodes._write
    for step in count():
        place, writes = f"{path}/{step}", count()
        old_queue(zk, place)

        def strike(*arguments, step=step, writes=writes, **keywords):
            answer = write(*arguments, **keywords)
            if next(writes) == step:
                raise fault
            return answer

        with monkeypatch.context() as patch, suppress(Killed):
            patch.setattr(znodes, "_write", strike)
            assert 4 == WorkQueue(place, client=coordinator).size()
        with WorkQueue(place, client=coordinator) as queue:
            queue.put(b"new")
            assert [*ITEMS, (b"new", 100, 1)] == drain(queue)
            assert 1 == queue.size()
            assert [recipes.DeadItem(f"{b'dead'.hex():0>24}", b"dead", 100, 5)] == queue.dead()
        assert b'{"v":2,"recipe":"work-queue"}' == zk.get(place)[0]
        if next(writes) <= step:
            break
    assert step > 5


@pytest.mark.slow
def test_two_clients_convert_at_once(make_coordinator, zk, path):
    old_queue(zk, path)
    old_job(zk, f"{path}-job")
    more = [b"a" * 1_000_000, b"b" * 1_000_000, *(b"%d" % number for number in range(70))]
    for data in more:
        old_item(zk, f"{path}/items", data)
    clients = [make_coordinator(), make_coordinator()]
    with ThreadPoolExecutor() as pool:
        assert [76, 76] == list(pool.map(lambda client: WorkQueue(path, client=client).size(), clients))
        runs = pool.map(lambda client: outcomes(f"{path}-job", client, ["a", *SLOTS], busy="wait"), clients)
        assert [["done"] * 3, ["ran", "done", "done"]] == sorted(runs)
    with WorkQueue(path, client=clients[0]) as queue:
        assert ITEMS + [(data, 100, 1) for data in more] == drain(queue)


def test_what_a_running_old_client_holds_stays_and_what_it_leaves_is_found(coordinator, zk, path):
    old_queue(zk, path)
    claim = zk.create(old_item(zk, f"{path}/items", b"held") + "/claim", ephemeral=True)
    with WorkQueue(path, client=coordinator) as queue:
        assert drain(queue) == ITEMS
        old_item(zk, f"{path}/items", b"late")
        old_item(zk, f"{path}/dead", b"buried")
        assert 3 == queue.size()
        assert [(b"late", 100, 1)] == drain(queue)
        zk.delete(claim)
        assert [(b"held", 100, 2)] == drain(queue)
        assert queue.revive(queue.dead()[1].id)
        assert [(b"buried", 100, 1)] == drain(queue)


def test_tasks_convert_too(coordinator, zk, path):
    old_queue(zk, path)
    old_job(zk, f"{path}-job")

    async def use():
        job = AsyncRunOnce(f"{path}-job", client=coordinator)
        ran = [(await job.run(lambda _: asyncio.sleep(0), slot=slot)).ran for slot in ("a", *SLOTS)]
        async with AsyncWorkQueue(path, client=coordinator) as queue:
            return ran, (await queue.claim(timeout=PATIENCE_S)).data

    assert ([True, False, False], b"urgent") == asyncio.run(use())


def test_a_newer_limit_of_a_semaphore_is_refused_and_untouched(coordinator, zk, path):
    zk.create(path, b'{"v":2,"permits":2}', makepath=True)
    semaphore = ZkSemaphore(path, permits=2, client=coordinator)
    for call in (semaphore.acquire, semaphore.available, lambda: semaphore.resize(3)):
        with pytest.raises(ConfigError, match="newer release"):
            call()
    assert 0 == zk.exists(path).version


USES = {
    "barrier": lambda path, **by: recipes.Barrier(path, **by).open(),
    "counter": lambda path, **by: recipes.Counter(path, **by).add(),
    "double-barrier": lambda path, **by: recipes.DoubleBarrier(path, 1, **by).enter(timeout=PATIENCE_S),
    "group": lambda path, **by: recipes.Group(path, "a", **by).join(),
    "leader-election": lambda path, **by: recipes.LeaderElection(path, **by).lead().__enter__(),
    "order-numbers": lambda path, **by: recipes.OrderNumbers(path, **by).next(),
    "partitioner": lambda path, **by: recipes.Partitioner(path, 1, "a", **by).run(print),
    "run-once": lambda path, **by: RunOnce(path, **by).run(print, slot="a"),
    "service-registry": lambda path, **by: recipes.ServiceRegistry(path, **by).register(
        recipes.ServiceInstance("orders", "orders.example", 80)
    ),
    "work-queue": lambda path, **by: WorkQueue(path, **by).put(b""),
    "worker-id": lambda path, **by: recipes.WorkerId(path, count=1, **by).__enter__(),
}


@pytest.mark.servers("embedded")
@pytest.mark.parametrize("recipe", USES)
def test_a_newer_record_is_refused_as_such_and_untouched(coordinator, zk, path, recipe):
    zk.create(path, json.dumps({"v": 3, "recipe": recipe}).encode(), makepath=True)
    with pytest.raises(QueueConflictError, match="newer release") as refusal:
        USES[recipe](path, client=coordinator)
    assert "remove" not in str(refusal.value)
    assert (0, []) == (zk.exists(path).version, zk.get_children(path))


@pytest.mark.system
@pytest.mark.servers("embedded")
@pytest.mark.parametrize("words", [["jobs"], ["run", "--slot", "a", "--", "echo", "ran"]], ids=str)
def test_commands_refuse_a_newer_job(hosts, zk, path, words):
    zk.create(path, b'{"v":2,"recipe":"run-once"}', makepath=True)
    zk.create(f"{path}/slot-b")
    command = [sys.executable, "-m", "zkcoord", words[0], "--hosts", hosts, path, *words[1:]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode
    assert not done.stdout
    assert "newer release" in done.stderr
    assert (0, ["slot-b"]) == (zk.exists(path).version, zk.get_children(path))

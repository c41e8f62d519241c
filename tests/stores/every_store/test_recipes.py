"""Jobs, elections and `locked` do the same on every store."""

import asyncio
import pickle
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import redis

import zkcoord
from tests.stores.every_store.conftest import KINDS
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireTimeoutError,
    ConfigError,
    GrantLostError,
    QueueConflictError,
    configure,
    locked,
    recipes,
    znodes,
)
from zkcoord.recipes import AsyncLeaderElection, LeaderElection, RunOnce, Scheduler, SlotName, once
from zkcoord.recipes._jobs.calls import OnceCall, Options
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.recipes._jobs.slots import Slot
from zkcoord.znodes import Deadline


@pytest.fixture(params=("zookeeper", *KINDS, "memory"))
def anywhere(request, hosts_of, use):
    """These tests start no program, so they can use the store in memory, too."""
    return use(hosts_of(request.param))


@pytest.mark.slow
def test_scheduler_runs_each_slot_once(anywhere, path):
    names, ended = [], []

    @once(path, slot="1s", slot_arg="name")
    def job(name):
        names.append(name)
        time.sleep(0.2)  # in which the other scheduler would start it, too
        ended.append(name)

    with Scheduler(job), Scheduler(job):
        wait_until(lambda: len(ended) >= 2)  # the first may have come before both were ready
    assert len(names) == len(set(names))


def test_each_slot_runs_once(anywhere, path):
    runs, slots = [], [SlotName(name) for name in ("a", "A", "größe/%s\\", "%" * 100)]

    def work(slot):
        runs.append(slot)
        time.sleep(0.05)  # in which another host would start it, too

    def host():
        for slot in slots:
            RunOnce(path, busy="wait", timeout=PATIENCE_S).run(lambda _, slot=slot: work(slot), slot=slot)

    for one in [in_thread(host) for _ in range(3)]:
        one.result(PATIENCE_S)

    assert slots == runs


def test_running_job_is_busy_and_a_failed_slot_stays_open(anywhere, path):
    job, slot = RunOnce(path), SlotName("a")
    with pytest.raises(ZeroDivisionError):
        job.run(lambda _: 1 / 0, slot=slot)

    assert "busy" == job.run(lambda _: in_thread(job.run, print).result(PATIENCE_S), slot=slot).value.outcome
    assert "done" == pickle.loads(pickle.dumps(job)).run(print, slot=slot).outcome
    assert job.run(id, slot=slot, again=True).ran


def test_failure_is_taken_over_by_another_task(anywhere, path):
    @once(path, slot=SlotName("a"), attempt="number", retry_delay=0, timeout=PATIENCE_S)
    async def work(number):
        if number == 1:
            raise OSError
        return number

    async def both():
        return await asyncio.gather(work(), work())

    assert {2, None} == set(asyncio.run(both()))
    assert ["failed", "done"] == [run.state for run in Job(path).read_history(Deadline(PATIENCE_S)).runs]


def test_old_slots_are_forgotten(anywhere, path):
    for number in range(8):
        RunOnce(path, remember=0).run(id, slot=SlotName(f"n{number}"))

    names = Job(path).store.children(path, Deadline(PATIENCE_S))
    assert "slot-n7" in names
    assert "slot-n0" not in names


def test_only_the_newest_slot_runs_after_a_long_run(anywhere, path):
    runs, go, calls = [], threading.Event(), []

    def work(number):
        runs.append(number)
        go.wait(PATIENCE_S)

    for number in range(4):
        job, slot = Job(path, is_newest_only=True), Slot(f"n{number}", number, number, "1s")
        calls.append(in_thread(OnceCall(job, slot, partial(work, number), Options(), set()).call))
        wait_until(lambda: runs and len(Job(path).lock().queue()) == len(calls))
    go.set()
    for one in calls:
        one.result(PATIENCE_S)

    assert [0, 3] == runs


@pytest.mark.parametrize(("first", "state"), [("long", "skipped"), ("short", "running"), ("dead", "running")])
def test_slot_that_was_passed_is_skipped_only_behind_a_long_run(hosts_of, path, first, state):
    job = Job(path, hosts_of("sqlite"), is_newest_only=True)
    slots = [Slot(f"n{number}", number, number, "1s", gap_s=3600 * (first == "short")) for number in range(3)]
    job.request_slot(slots[0])
    with job.lock() as grant:
        turn = job.begin_attempt(grant, slots[0])
        job.request_slot(slots[1])
        job.request_slot(slots[2])
        if first != "dead":
            job.record_finish(grant, turn)
        job.record_finish(grant, job.begin_attempt(grant, slots[2]))

        assert state == job.begin_attempt(grant, slots[1]).state


def test_leaders_follow_each_other(anywhere, path):
    first, second = LeaderElection(path, name="ä"), LeaderElection(path, name="b")
    seen = first.observe()
    assert next(seen) is None
    with first.lead() as term:
        term.proclaim("é" * 100_000)
        with pytest.raises(AcquireTimeoutError), second.lead(timeout=0):
            pass
        running = in_thread(second.run, lambda term: term.lost.wait())
        wait_until(
            lambda: [("ä", True), ("b", False)] == [(one.label, one.holds) for one in first.candidates()]
        )
        assert "é" * 100_000 == second.leader().value
    following = next(filter(None, seen))

    assert ("b", None) == (following.name, following.value)
    assert following.token > term.token
    assert first.stop()
    assert second.stop()
    assert [] == list(seen)
    running.result(PATIENCE_S)


def test_task_leads_and_a_waiting_thread_is_stopped(anywhere, path):
    async def lead():
        election, other = AsyncLeaderElection(path), LeaderElection(path)
        async with election.lead() as term:
            await term.proclaim("here")
            waiting = in_thread(other.run, print)
            await asyncio.to_thread(wait_until, lambda: len(other.candidates()) == 2)
            assert await asyncio.to_thread(other.stop)
            waiting.result(PATIENCE_S)
            return (await anext(election.observe())).value

    assert "here" == asyncio.run(lead())


def test_election_refuses_the_path_of_a_job(anywhere, path):
    RunOnce(path).run(id)

    with pytest.raises(QueueConflictError):
        LeaderElection(path).leader()


@pytest.mark.timing
def test_store_is_chosen_at_the_call(url, use, path):
    use("")
    work = locked(path, timeout=0, on_busy="skip")(lambda: "ran")
    nap = locked(path, timeout=0, on_busy="skip")(asyncio.sleep)
    job, election = RunOnce(f"{path}2"), LeaderElection(path)
    configure(url, session_timeout=300)

    with (zkcoord.RedisLock if url.startswith("redis") else zkcoord.SqlLock)(path, client=url, owner="other"):
        assert (None, None) == (work(), asyncio.run(nap(0, "ran")))
        assert "other" == election.leader().member.owner
    assert ("ran", "ran") == (work(), asyncio.run(nap(0, "ran")))
    assert job.run(lambda grant: grant.remaining()).value > 200
    with pytest.raises(ConfigError, match="before the first use"):
        configure(url)


@pytest.mark.timing
def test_variables_set_the_lease(hosts_of, use, monkeypatch, path):
    use(hosts_of("sqlite"))
    monkeypatch.setenv("ZKCOORD_SESSION_TIMEOUT", "5m")
    zkcoord.configure_from_env()

    assert RunOnce(path).run(lambda grant: grant.remaining()).value > 200


def test_default_lease_of_a_job_has_room_for_an_outage(hosts_of, path):
    def work(grant):
        lease = grant._lease
        assert lease.deadline - lease.lease_began_at > 50
        assert lease.maintain(lease.lease_began_at + 5), "no renewal is due"

    assert RunOnce(path, client=hosts_of("sqlite")).run(work).ran


def test_finished_work_is_recorded_although_logins_are_refused_for_a_moment(hosts_of, path):
    admin = redis.from_url(hosts_of("redis"))
    admin.execute_command(*"ACL SETUSER worker on >pw ~zkcoord:* +@all".split())
    admin.acl_log_reset()
    job = RunOnce(path, client=hosts_of("redis").replace("//", "//worker:pw@"))

    def work(_):
        admin.execute_command(*"ACL SETUSER worker off".split())
        admin.client_kill_filter(user="worker")

    with admin, ThreadPoolExecutor() as threads:
        running = threads.submit(job.run, work, slot=SlotName("first"))
        wait_until(admin.acl_log)
        admin.execute_command(*"ACL SETUSER worker on".split())

        assert running.result(PATIENCE_S).ran
    assert not job.run(id, slot=SlotName("first")).ran


@pytest.mark.parametrize("client", ["redis:/:s3cret@h", "postgress://u:s3cret@h/d", ["redis://:s3cret@h"]])
@pytest.mark.parametrize("recipe", [RunOnce, LeaderElection])
def test_wrong_client_is_told_of_urls(recipe, client):
    with pytest.raises(ConfigError, match="one URL") as caught:
        recipe("/a", client=client)

    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("urls", ["redis://:pw@a:1,redis://:pw@b:1", "postgres://a/d, postgres://b/d"])
def test_several_urls_are_refused(urls):
    with pytest.raises(ConfigError, match="not several"):
        RunOnce("/a", client=urls)


def test_repeated_write_is_no_conflict(url, path, monkeypatch):
    store, limit = Job(path).store, Deadline(PATIENCE_S)
    put, answers = store._record_backend.put, []

    def lose_every_other_answer(*given, **named):
        answers.append(put(*given, **named))
        if len(answers) % 2:
            raise ConnectionResetError
        return answers[-1]

    monkeypatch.setattr(store._record_backend, "put", lose_every_other_answer)
    assert store.put(path, None, b"1", limit)
    (first,) = store.read([path], limit)
    assert store.put(path, first, bytes(range(256)), limit)
    assert not store.put(path, first, b"3", limit)
    assert not store.put(path, None, b"4", limit)
    store.delete(path, first, limit)
    assert bytes(range(256)) == store.read([path], limit)[0].data


def test_late_work_is_recorded_until_another_has_had_the_lock(url, path):
    store = Job(path).store
    grant = store.lock().acquire()
    grant._lease.lease_began_at -= 59  # as after a pause
    assert grant.lost.wait(PATIENCE_S)
    with pytest.raises(GrantLostError):
        store.write(grant, {path: b"0"}, (), None)
    assert store.write_after_deadline(grant, {path: b"1"})
    grant.release()
    with store.lock(timeout=PATIENCE_S):
        assert not store.write_after_deadline(grant, {path: b"2"})

    assert b"1" == store.read([path], Deadline(PATIENCE_S))[0].data


@pytest.mark.parametrize("is_given", [False, True])
@pytest.mark.parametrize(
    "other",
    [
        lambda client: zkcoord.ZkLock("/a", client=client).acquire(),
        lambda client: zkcoord.ZkSemaphore("/a", permits=2, client=client).acquire(),
        zkcoord.Coordinator,
        lambda client: configure(client, tls=True),
        lambda client: znodes.get("/a", client=client),
        lambda client: recipes.WorkQueue("/a", client=client).put(b""),
        lambda client: RunOnce("/a", client=client, busy="take over").run(id),
        lambda client: LeaderElection("/a", client=client, dialect="kazoo").candidates(),
        lambda client: locked("/a", client=client, linger=1)(lambda: 0)(),
    ],
)
def test_all_else_needs_zookeeper(hosts_of, use, other, is_given):
    url = use(hosts_of("redis").replace("//", "//:s3cret@"))

    with pytest.raises(ConfigError, match="needs ZooKeeper") as caught:
        other(url if is_given else None)

    assert "s3cret" not in str(caught.value)

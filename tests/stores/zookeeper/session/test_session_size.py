"""A session never owns more ephemeral znodes than the servers can log at its end, and is refused none without need."""

import asyncio
import json
import uuid
from contextlib import suppress

import pytest
from kazoo.protocol.serialization import Create

from tests.support.faults.sessions import members
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from zkcoord import AsyncZkLock, ConfigError, Coordinator, SessionFullError, ZkLock, ZkMultiLock, znodes
from zkcoord._stores.zookeeper.session.budget import DEFAULT_LIMIT, MAX_LOG_RECORD_BYTES
from zkcoord.cli import app
from zkcoord.cli.commands import doctor
from zkcoord.cli.common.views import session_text
from zkcoord.recipes import LeaderElection, WorkQueue
from zkcoord.testing import expire

pytestmark = pytest.mark.servers("embedded")

#: Three znodes of `long` fit, four do not.
LIMIT = 3900


@pytest.fixture
def small(make_coordinator):
    return make_coordinator(max_ephemeral_bytes=LIMIT)


@pytest.fixture
def long(root):
    return lambda name: f"{root}/{'é' * 500}{name}"


@pytest.fixture
def room(long):
    """``room(coordinator)``: how many more locks it can hold."""

    def count(client):
        grants = []
        with suppress(SessionFullError):
            for number in range(5):
                grants.append(ZkLock(long(f"room{number}"), client=client).acquire(timeout=PATIENCE_S))
        for grant in grants:
            grant.release()
        return len(grants)

    return count


def test_refusal_names_the_remedy_and_leaves_nothing(small, long, room, zk):
    with ZkMultiLock([long(number) for number in range(3)], client=small) as grant:
        for lock in ZkLock(long(3), client=small), ZkMultiLock([long(3), long(4)], client=small):
            with pytest.raises(SessionFullError, match="max_ephemeral_bytes") as caught:
                lock.acquire()
            assert LIMIT == caught.value.limit < caught.value.needed
        grant.check()
    assert zk.exists(long(3)) is None
    assert [3] * 5 == [room(small) for _ in range(5)]


def test_waiters_count_once_also_in_a_new_session_and_not_after_a_cancel(small, coordinator, long, room, zk):
    async def main():
        lock = AsyncZkLock(long(0), client=small)
        tasks = [asyncio.create_task(lock.acquire()) for _ in range(3)]
        await asyncio.to_thread(wait_until, lambda: len(members(zk, long(0))) == 4)
        with pytest.raises(SessionFullError):
            await lock.acquire()
        before = set(members(zk, long(0)))
        await asyncio.to_thread(expire, small)
        await asyncio.to_thread(wait_until, lambda: len(set(members(zk, long(0))) - before) == 3)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    with ZkLock(long(0), client=coordinator):
        asyncio.run(main())
    wait_until(lambda: room(small) == 3)


def test_threads_do_not_pass_the_limit_together(small, long, zk, root):
    calls = [
        in_thread(lambda n: znodes.create(long(n), ephemeral=True, client=small), number)
        for number in range(12)
    ]
    for call in calls:
        with suppress(SessionFullError):
            call.result(PATIENCE_S)
    assert 1 <= len(zk.get_children(root)) <= 3


def test_each_way_to_write_counts(make_coordinator, hosts, long, room, path, root):
    small = make_coordinator(hosts + root, max_ephemeral_bytes=LIMIT)
    with ZkLock(path, client=small) as grant:
        ways = [
            lambda path: znodes.create(path, ephemeral=True, client=small),
            lambda path: znodes.transaction(lambda writes: writes.create(path, ephemeral=True), client=small),
            lambda path: grant.transaction().create(path, ephemeral=True, sequence=True).commit()[0],
        ]
        assert znodes.create(long("taken"), client=small)
        assert not any(way(long("taken")) for way in ways[:2])
        *_, numbered = [way(long(number)) for number, way in enumerate(ways)]
        for way in ways:
            with pytest.raises(SessionFullError):
                way(long("more"))
        assert znodes.create(long("more"), client=small)
        assert 0 == room(small)

        znodes.delete(long(0), client=small)
        znodes.transaction(lambda writes: writes.delete(long(1)), client=small)
        grant.transaction().delete(numbered).commit()
        assert 3 == room(small)


@pytest.mark.servers("embedded", "real")
def test_server_settles_foreign_deletes_and_interrupted_writes(small, long, room, zk):
    znodes.create(long(0), ephemeral=True, client=small)
    zk.delete(long(0))
    for name in "sent", "unsent":
        with (
            suppress(KeyboardInterrupt),
            small.session().budget.track_write([Create(long(name), b"", [], 3)]),
        ):
            if name == "sent":
                small.client.create(long(name), ephemeral=True, sequence=True)
            raise KeyboardInterrupt

    wait_until(lambda: room(small) == 2)
    assert 2 == room(small)


@pytest.mark.timing
def test_full_session_claims_no_item_and_loses_none(small, long):
    with WorkQueue(long("queue"), client=small) as queue:
        for data in b"a", b"b", b"c":
            queue.put(data)
        first, second = queue.claim(timeout=PATIENCE_S), queue.claim(timeout=PATIENCE_S)
        with pytest.raises(SessionFullError):
            queue.claim(timeout=ANSWER_S)
        first.ack()
        second.ack()

        last = queue.claim(timeout=PATIENCE_S)
        assert (b"c", 1) == (last.data, last.attempt)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["election", "consumer"])
def test_loops_go_on_when_there_is_room_again(small, long, kind, caplog):
    def elect():
        election, terms = LeaderElection(long("it"), client=small), []
        election.run(lambda term: terms.append(term) or election.stop())
        return terms

    def consume():
        with WorkQueue(long("it"), client=small) as queue:
            queue.put(b"work")
            with queue.claim() as item:
                return item.data

    with ZkMultiLock([long(number) for number in range(3)], client=small):
        loop = in_thread(elect if kind == "election" else consume)
        wait_until(lambda: loop.done() or "max_ephemeral_bytes" in caplog.text)
    assert loop.result(PATIENCE_S)


def test_coordinators_on_one_client_share_the_count(zk, long, room):
    first, second = (Coordinator(kazoo=zk, max_ephemeral_bytes=LIMIT) for _ in range(2))
    with first, second, ZkLock(long(0), client=first):
        znodes.create(long(1), ephemeral=True, client=first)
        assert 1 == room(second)


def test_default_has_room_for_15_000_ordinary_locks(coordinator, path):
    with ZkLock(path, client=coordinator) as grant:
        size = 4 + len(f"/shop/locks/orders/{uuid.uuid4()}/{grant.name}")
    assert 15_000 * size < DEFAULT_LIMIT == coordinator.session().budget.limit < MAX_LOG_RECORD_BYTES


@pytest.mark.parametrize("limit", [0, -1, True, 1.5, "2MB", None])
def test_wrong_limit_is_refused(hosts, limit):
    with pytest.raises(ConfigError, match="max_ephemeral_bytes"):
        Coordinator(hosts, max_ephemeral_bytes=limit)


@pytest.mark.slow
@pytest.mark.parametrize("has_dump", [True, False])
def test_doctor_warns_of_the_large_session_only(zk, coordinator, hosts, root, capsys, monkeypatch, has_dump):
    if not has_dump:
        monkeypatch.setattr(doctor, "send_four_letter_word", lambda *_: None)
    for number in range(32):
        zk.create(f"{root}/{number}/{'x' * 50_000}", ephemeral=True, makepath=True)
    znodes.create(f"{root}/{'y' * 50_000}", ephemeral=True, client=coordinator)

    assert 0 == app.run(["--hosts", hosts, "doctor", f"{root}/0" if has_dump else root, "--json"])

    (found,) = [one for one in json.loads(capsys.readouterr().out) if one["check"] == "session size"]
    assert ("warning", session_text(zk.client_id[0])) == (found["level"], found["where"])
    assert "76%" in found["text"]

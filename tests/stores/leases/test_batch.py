"""Concurrent requests share round trips, and each of them still gets its own answer, whatever goes wrong."""

import asyncio
import random
import signal
import threading
import time
from collections import Counter
from contextlib import suppress
from functools import cache, partial
from queue import SimpleQueue
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import redis

from tests.support.checks.batches import (
    KINDS,
    Site,
    as_one_batch,
    check_blocked_row,
    check_breaking_connections,
    check_locks_share_round_trips,
    check_records_share_round_trips,
    held_back,
    steps_as_one_batch,
)
from tests.support.faults.distant import Distant
from tests.support.faults.link import Link
from tests.support.samples.seeds import SEED
from tests.support.servers.databases import MariaDb, PgBouncer, Postgres, Redis
from tests.support.servers.redis_cluster import start_cluster, tell
from tests.support.waiting import PATIENCE_S, ROOM_S, in_thread, wait_until
from zkcoord import ConnectionLostError, close_connections
from zkcoord._runtime.clock import now
from zkcoord._runtime.tasks import Mailbox
from zkcoord._stores.leases import batch
from zkcoord._stores.leases.backend import PoolBackend
from zkcoord._stores.leases.backlog import PoolRequest
from zkcoord._stores.leases.error_kinds import ErrorKind
from zkcoord._stores.leases.pool import OperationPool

# --- on a store that echoes


class EchoStore(PoolBackend):
    """Answers each command with itself. A round trip breaks its connection with the probability `faults`."""

    def __init__(self, chance, faults):
        self.chance, self.faults = chance, faults

    def connect(self):
        return SimpleNamespace(zkcoord_batch=None, is_broken=False, using=threading.Lock())

    def send(self, connection, commands):
        assert connection.using.acquire(blocking=False), "two threads use one connection"
        time.sleep(0.0005)
        connection.using.release()
        connection.is_broken |= self.chance.random() < self.faults
        if connection.is_broken:
            raise ConnectionResetError
        return [KeyError(command) if "refused" in command else command for command in commands]

    def ask(self, connection, command, is_last):
        if connection.zkcoord_batch is not None and "direct" not in command:
            return connection.zkcoord_batch.send_command(self.send, command, is_last=is_last)
        (answer,) = self.send(connection, [command])
        if isinstance(answer, Exception):
            raise answer
        return answer

    def can_batch(self, connection):
        return True

    def classify(self, error):
        return ErrorKind.OUTAGE

    @staticmethod
    def close(connection):
        pass


@pytest.mark.parametrize("has_threads", [True, False])
@pytest.mark.parametrize("faults", [0.0, 0.05])
@pytest.mark.parametrize("seed", range(SEED, SEED + 3))
def test_each_step_gets_its_own_answers_once(seed, faults, has_threads, monkeypatch):
    if not has_threads:
        monkeypatch.setattr(batch, "_run_in_thread", lambda _: False)
    chance, answers = random.Random(seed), SimpleQueue()
    store = EchoStore(chance, faults)
    pool, ways = OperationPool(store), ["shared"] * 20 + ["direct", "refused"]
    plans = [
        [f"{chance.choice(ways)} {step} {at}" for at in range(chance.randrange(4))] for step in range(300)
    ]

    def step(commands, is_last, connection):
        return [store.ask(connection, command, is_last) for command in commands]

    for plan in plans:
        callback = partial(lambda plan, answer: answers.put((plan, answer)), plan)
        pool.start_operation(partial(step, plan, chance.random() < 0.5), now() + PATIENCE_S, callback)

    found = [answers.get(timeout=PATIENCE_S) for _ in plans]
    wait_until(lambda: not pool.is_running)
    assert answers.empty()
    assert sorted(plans) == sorted(plan for plan, _ in found)
    for plan, answer in found:
        refused = [command for command in plan if "refused" in command]
        if not (faults and isinstance(answer, ConnectionResetError)):
            assert (refused[0],) == answer.args if refused else plan == answer
    assert sum(isinstance(answer, ConnectionResetError) for _, answer in found) < 30


def test_a_batch_interrupts_the_event_loop_once():
    store, connection = EchoStore(random.Random(SEED), 0.0), EchoStore.connect(None)

    async def main():
        loop, mailboxes = asyncio.get_running_loop(), [Mailbox() for _ in range(20)]
        steps = [partial(store.ask, command=str(number), is_last=True) for number in range(20)]
        requests = [
            PoolRequest(step, box.put, None, 0.0, 0.0) for step, box in zip(steps, mailboxes, strict=True)
        ]
        waiting = asyncio.gather(*(mailbox.next(None) for mailbox in mailboxes))
        await asyncio.sleep(0)
        together = batch.Batch(connection, 19, partial(next, iter(requests[1:]), None), lambda _: None)
        with patch.object(loop, "call_soon_threadsafe", wraps=loop.call_soon_threadsafe) as interrupt:
            in_thread(together.run, requests[0]).result(PATIENCE_S)
        return interrupt.call_count, await waiting

    assert (1, [str(number) for number in range(20)]) == asyncio.run(main())


# --- on real servers


@pytest.fixture(scope="module")
def server_of(started):
    shared = cache(started)
    ways = {"redis": lambda: shared(Redis), "pgbouncer": lambda: shared(PgBouncer, shared(Postgres))}
    ways["asyncpg behind pgbouncer"] = ways["pgbouncer"]
    ways["pymysql"] = ways["mysqldb"] = lambda: shared(MariaDb)
    return lambda store: ways.get(store, lambda: shared(Postgres))()


@pytest.fixture(
    params=[
        "redis",
        "postgres",
        "pgbouncer",
        "psycopg2",
        "asyncpg",
        "asyncpg behind pgbouncer",
        "psycopg_async",
        "pymysql",
        "mysqldb",
    ]
)
def site(request, server_of):
    if module := {"psycopg2": "psycopg2", "mysqldb": "MySQLdb"}.get(request.param):
        pytest.importorskip(module)
    yield Site(request.param, server_of(request.param))
    close_connections(PATIENCE_S)


@pytest.mark.system
@pytest.mark.parametrize("kind", KINDS)
def test_acquires_and_releases_share_round_trips(site, kind):
    check_locks_share_round_trips(site, kind)


@pytest.mark.system
def test_records_share_round_trips(site):
    check_records_share_round_trips(site)


@pytest.mark.system
@pytest.mark.parametrize("store", ["postgres", "asyncpg", "psycopg_async", "pymysql"])
def test_blocked_row_does_not_hold_up_its_batch(server_of, store):
    check_blocked_row(Site(store, server_of(store)))


@pytest.mark.system
def test_batches_go_on_after_their_prepared_statements_are_gone(server_of):
    site = Site("postgres", server_of("postgres"))
    renewer = site.renewer()
    for _ in range(3):
        assert [()] * 5 == steps_as_one_batch(renewer.pool, [partial(renewer.store.holder, name="/free")] * 5)
        wait_until(lambda: not renewer.pool.is_running)
        for session, _ in renewer.pool.connections.idle:
            session.rows("DEALLOCATE ALL")


@pytest.mark.timing
@pytest.mark.parametrize(("kind", "count"), [("plain", 1000), ("permit", 300), ("write", 300)])
@pytest.mark.parametrize("store", ["redis", "postgres"])
def test_many_tries_at_a_distance_are_granted(server_of, store, kind, count):
    async def cycle(number):
        grant = await site.lock(kind, number, proxy.port).try_acquire()
        return grant and await grant.release()

    async def main():
        return Counter(await asyncio.gather(*map(cycle, range(count))))

    site = Site(store, server_of(store))
    with Distant(site.server.port, 0.02) as proxy:
        assert {True: count} == asyncio.run(main())
        close_connections(PATIENCE_S)


@pytest.mark.timing
@pytest.mark.parametrize("store", ["redis", "postgres"])
def test_silent_server_is_reported_to_all_batches_in_time(server_of, store):
    async def main():
        tries = [site.lock("plain", number, link.port, lease=2).try_acquire() for number in range(300)]
        return await asyncio.gather(*tries, return_exceptions=True)

    site = Site(store, server_of(store))
    with Link(site.server.port) as link:
        site.renewer(link.port)
        link.black_hole()
        began = time.monotonic()
        assert {ConnectionLostError} == set(map(type, asyncio.run(main())))
        assert time.monotonic() - began < 1 + ROOM_S


@pytest.mark.system
def test_holders_exclude_each_other_while_connections_break_at_random(site):
    check_breaking_connections(site)


# --- on a Redis Cluster


@pytest.fixture
def nodes(started):
    yield start_cluster(started)
    close_connections(PATIENCE_S)


@pytest.mark.system
def test_requests_share_one_packet_for_each_node_and_follow_a_slot_that_has_moved(nodes):
    async def cycle(kind, names):
        locks = [site.lock(kind, name, owner="me", lease=600) for name in names]  # no renewal is counted
        grants = await as_one_batch(pool, [lock.acquire(timeout=PATIENCE_S) for lock in locks])
        assert all(await as_one_batch(pool, [grant.release() for grant in grants]))

    site, send = Site("cluster", nodes[0]), redis.Connection.send_packed_command
    pool = site.renewer().pool
    for kind in KINDS:
        asyncio.run(cycle(kind, [f"{kind}/loads/{number}" for number in range(30)]))
        with patch.object(redis.Connection, "send_packed_command", autospec=True, side_effect=send) as sent:
            asyncio.run(cycle(kind, [f"{kind}/{number}" for number in range(30)]))
        assert sent.call_count <= 30  # alone, they need at least 60

    slot = tell(nodes[0], "KEYSLOT", f"{site.root}/moved")
    old, new = nodes[slot // 5462], nodes[slot // 5462 - 1]
    old.client().flushall()
    # Only an import raises the new node's epoch. Without it, a heartbeat of the old node takes the slot back.
    tell(new, "SETSLOT", slot, "IMPORTING", tell(old, "MYID"))
    for node in (new, *nodes):
        tell(node, "SETSLOT", slot, "NODE", tell(new, "MYID"))
    asyncio.run(cycle("plain", ["moved", *range(10)]))
    assert new.client().exists(f"zkcoord:token:{{{site.root}/moved}}")


@pytest.mark.timing
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_dead_node_fails_only_its_own_requests_of_a_batch(nodes, how):
    async def cycle(name):
        with suppress(ConnectionLostError):
            async with site.lock("plain", name, timeout=PATIENCE_S if is_elsewhere[name] else 1):
                return True
        return False

    async def main():
        with held_back(pool):
            tasks = [asyncio.ensure_future(cycle(name)) for name in range(12)]
            await asyncio.sleep(0)
        return await asyncio.gather(*tasks)

    site = Site("cluster", nodes[0])
    pool = site.renewer().pool
    is_elsewhere = [tell(nodes[0], "KEYSLOT", f"{site.root}/{name}") < 2 * 5462 for name in range(12)]
    steps_as_one_batch(pool, [partial(pool._store.holder, name=f"{site.root}/{name}") for name in range(12)])
    nodes[2].signal(how)
    try:
        assert is_elsewhere == asyncio.run(main())
    finally:
        nodes[2].kill()

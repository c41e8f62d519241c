"""Ways to make requests go as one batch, and the checks of batches that hold on every server."""

import asyncio
import random
import threading
import time
import uuid
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from queue import SimpleQueue

import zkcoord
from tests.support.checks.section import Section
from tests.support.faults.distant import Distant
from tests.support.faults.link import Link
from tests.support.samples.seeds import SEED
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import GrantLostError, close_connections
from zkcoord._runtime.clock import now
from zkcoord._stores.leases.backend import WorkerGroup, WritingHold
from zkcoord._stores.leases.connections import MAX_CONNECTIONS
from zkcoord._stores.leases.pool import MAX_CALLER_THREADS

KINDS = ("plain", "permit", "read", "write")


class Site:
    """One store, and paths that no other test uses."""

    def __init__(self, store, server):
        self.store, self.server, self.root = store, server, f"/{uuid.uuid4().hex}"

    def url(self, port=None):
        if self.store in ("redis", "cluster"):
            return f"redis://127.0.0.1:{port or self.server.port}"
        if self.store in ("pymysql", "mysqldb"):
            return f"mysql+{self.store}://root@127.0.0.1:{port or self.server.port}/shop"
        driver = "psycopg" if self.store in ("postgres", "pgbouncer") else self.store.split()[0]
        return f"postgresql+{driver}://postgres@127.0.0.1:{port or self.server.port}/postgres"

    def lock(self, kind, name, port=None, **options):
        prefix = "AsyncRedis" if self.store in ("redis", "cluster") else "AsyncSql"
        path, options = f"{self.root}/{name}", {"client": self.url(port), **options}
        if kind == "plain":
            return getattr(zkcoord, f"{prefix}Lock")(path, **options)
        if kind == "permit":
            return getattr(zkcoord, f"{prefix}Semaphore")(path, permits=1, **options)
        return getattr(getattr(zkcoord, f"{prefix}ReadWriteLock")(path, **options), kind)

    def renewer(self, port=None):
        """Return the renewer, with the table made."""
        lock = self.lock("plain", "first", port)

        async def use():
            async with lock:
                pass

        asyncio.run(use())
        return lock._renewer()


@contextmanager
def held_back(pool):
    """Keep the pool's threads busy during the block. Then only one goes on, so that all that waits is one batch."""
    gates = [threading.Event() for _ in range(MAX_CALLER_THREADS)]
    for gate in gates:
        entered = threading.Event()
        pool.start_operation(
            lambda _, gate=gate, entered=entered: entered.set() or gate.wait(), now() + 2 * PATIENCE_S
        )
        assert entered.wait(PATIENCE_S)
    try:
        yield gates[0].set
    finally:
        for gate in gates:
            gate.set()


@contextmanager
def closing_link(store):
    connection = store.connect()
    yield connection
    store.close(connection)


async def as_one_batch(pool, calls):
    with held_back(pool) as let_one_go:
        tasks = [asyncio.ensure_future(call) for call in calls]
        while len(pool._backlogs[WorkerGroup.CALLERS]) < len(tasks):
            await asyncio.sleep(0.001)
        let_one_go()
        return await asyncio.wait_for(asyncio.gather(*tasks), PATIENCE_S)


def steps_as_one_batch(pool, steps):
    """Return the steps' results in the order in which they have ended."""
    done = SimpleQueue()
    with held_back(pool) as let_one_go:
        for step in steps:
            pool.start_operation(step, now() + PATIENCE_S, done.put)
        let_one_go()
        return [done.get(timeout=PATIENCE_S) for _ in steps]


def check_locks_share_round_trips(site, kind):
    async def cycle(names):
        locks = [site.lock(kind, name, proxy.port, owner="me") for name in names]
        grants = await as_one_batch(pool, [lock.acquire(timeout=PATIENCE_S) for lock in locks])
        for name, grant in zip(names, grants, strict=True):
            assert [grant.token] == [member.token for member in await site.lock(kind, name).queue()]
        assert all(await as_one_batch(pool, [grant.release() for grant in grants]))

    with Distant(site.server.port, 0.0) as proxy:
        pool = site.renewer(proxy.port).pool
        asyncio.run(cycle(["connects", "and loads"]))
        before = proxy.counts().packets
        asyncio.run(cycle(range(30)))
        assert proxy.counts().packets - before <= 30  # alone, they need at least 60
        assert proxy.counts().open <= MAX_CONNECTIONS


def check_records_share_round_trips(site):
    def write_and_read(number, connection):
        name, data = f"{site.root}/{number}", f"{number}: 100% 'odd' \\ \"ü\" $1; --".encode()
        token = tokens[number]
        assert records.put(connection, name, f"{name}/a", 0, 2**55 + 1, data)
        assert records.write(connection, name, WritingHold("o" * 32, token, 7), {f"{name}/b": data}, ())
        found = records.read(connection, name, [f"{name}/a", f"{name}/b", f"{name}/c"], is_fresh=True)
        return [(data, 2**55 + 1), (data, 7), None] == [stored and stored[:2] for stored in found]

    with Distant(site.server.port, 0.0) as proxy:
        renewer = site.renewer(proxy.port)
        records = renewer._driver.record_backend(site.url())
        with closing_link(renewer.store) as link:
            tokens = [
                renewer.store.acquire(link, f"{site.root}/{number}", "o" * 32, 60.0, "{}", False)
                for number in range(32)
            ]
        for numbers in (range(2), range(2, 32)):  # the first batch finds no table, or no script
            before = proxy.counts().packets
            results = steps_as_one_batch(
                renewer.pool, [partial(write_and_read, number) for number in numbers]
            )
            assert [True] * len(numbers) == results
        assert proxy.counts().packets - before <= 45  # alone, they need at least 90


def check_blocked_row(site):
    renewer, names = site.renewer(), [f"{site.root}/{number}" for number in range(10)]
    store, done = renewer.store, SimpleQueue()
    steps_as_one_batch(
        renewer.pool,
        [lambda link, name=name: store.acquire(link, name, "o", 60.0, "{}", False) for name in names],
    )

    with site.server.connect() as other, held_back(renewer.pool) as let_one_go:
        other.cursor().execute("SELECT 1 FROM zkcoord_locks WHERE name = %s FOR UPDATE", [names[4]])
        for name in names:
            renewer.pool.start_operation(
                lambda link, name=name: store.release(link, name, "o") and name, now() + PATIENCE_S, done.put
            )
        let_one_go()
        assert {*names} - {names[4]} == {done.get(timeout=PATIENCE_S) for _ in range(9)}
        assert "locked" in str(done.get(timeout=PATIENCE_S))


def check_breaking_connections(site):
    """Two clients, each with 24 tasks on 12 paths. Requests and answers are lost in the middle of batches."""
    chance, cycles = random.Random(SEED), Counter()
    sections, tokens = [Section() for _ in range(12)], [[] for _ in range(12)]

    async def work(port, name):
        kind = ("plain", "permit", "write")[name % 3]
        for _ in range(3):
            with suppress(GrantLostError):
                async with site.lock(kind, name, port, timeout=PATIENCE_S, lease=PATIENCE_S) as grant:
                    if kind != "permit":
                        tokens[name].append(grant.token)
                    await sections[name].visit_async()
                    cycles[name] += 1

    async def main():
        await asyncio.gather(*(work(link.port, number % 12) for link in links for number in range(24)))

    with ExitStack() as stack:
        links = [stack.enter_context(Link(site.server.port)) for _ in range(2)]
        site.renewer()
        running = in_thread(lambda: asyncio.run(main()))
        for mark in range(5, 140, 10):
            wait_until(lambda mark=mark: running.done() or cycles.total() >= mark)
            link = chance.choice(links)
            link.stall(answers=chance.random() < 0.5)
            time.sleep(chance.uniform(0, 0.02))
            link.restore()
        running.result(PATIENCE_S)
        close_connections(PATIENCE_S)
    for section in sections:
        section.check()
    assert [sorted(set(each)) for each in tokens] == tokens
    assert dict.fromkeys(range(12), 12) == cycles

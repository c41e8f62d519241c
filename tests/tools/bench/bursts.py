"""
The cases for a burst: many tasks try a free lock each at the same moment, 20 ms from the store, and release it.

``python -m tests.tools.bench.bursts [CASE…]`` runs them alone, without a ZooKeeper. The peers get 30 connections.
"""

import asyncio
import time
from contextlib import asynccontextmanager
from functools import partial

import click

import zkcoord
from tests.support.faults.distant import Distant
from tests.tools.bench.cases import QUICK, Case, Size, _summed_up
from tests.tools.bench.report import table
from tests.tools.bench.subjects import REDIS, SQL
from tests.tools.bench.usage import Servers, postgres_url

ROUND_TRIP_S = 0.02
PEER_CONNECTIONS = 30

OWN = {
    "RedisLock": lambda path, url: zkcoord.AsyncRedisLock(path, client=url),
    "RedisSemaphore": lambda path, url: zkcoord.AsyncRedisSemaphore(path, permits=2, client=url),
    "SqlLock": lambda path, url: zkcoord.AsyncSqlLock(path, client=url),
    "SqlSemaphore": lambda path, url: zkcoord.AsyncSqlSemaphore(path, permits=2, client=url),
}


@asynccontextmanager
async def cycle_of(subject, port):
    """Yield a coroutine function that tries the lock of a path, releases it, and returns whether both have worked."""
    if subject == "redis-py":
        import redis.asyncio

        async def cycle(path):
            lock = client.lock(path, timeout=10)
            return await lock.acquire(blocking=False) and await lock.release() is None

        pool = redis.asyncio.BlockingConnectionPool(PEER_CONNECTIONS, host="127.0.0.1", port=port)
        async with redis.asyncio.Redis.from_pool(pool) as client:
            yield cycle
    elif subject == "advisory lock":
        from psycopg_pool import AsyncConnectionPool

        async def cycle(path):
            async with pool.connection() as connection:
                await connection.execute("SELECT pg_try_advisory_lock(hashtextextended(%s, 0))", [path])
                cursor = await connection.execute(
                    "SELECT pg_advisory_unlock(hashtextextended(%s, 0))", [path]
                )
                return (await cursor.fetchone())[0]

        options = {"min_size": PEER_CONNECTIONS, "kwargs": {"autocommit": True}, "open": False}
        async with AsyncConnectionPool(postgres_url(port), **options) as pool:
            await pool.wait()
            yield cycle
    else:

        async def cycle(path):
            grant = await OWN[subject](path, url).try_acquire()
            return grant is not None and await grant.release()

        url = postgres_url(port) if subject in SQL else f"redis://127.0.0.1:{port}"
        yield cycle
        zkcoord.close_connections()


async def burst(subject, proxy, path, tasks):
    async with cycle_of(subject, proxy.port) as cycle:
        await asyncio.gather(*(cycle(f"{path}/warm-{number}") for number in range(min(tasks, 100))))
        packets, began = proxy.counts().packets, time.monotonic()
        cycles = (cycle(f"{path}/{number}") for number in range(tasks))
        results = await asyncio.gather(*cycles, return_exceptions=True)
        return {
            "cycles a second": tasks / (time.monotonic() - began),
            "failed tries": tasks - results.count(True),
            "packets a cycle": (proxy.counts().packets - packets) / tasks,
            "connections": proxy.counts().open,
        }


def bursts(lab, subjects, size):
    samples = {}
    for _ in range(size.contended_rounds):
        for subject in subjects:
            hosts = lab.postgres if subject in SQL else lab.redis.hosts
            with Distant(int(hosts.rpartition(":")[2]), ROUND_TRIP_S) as proxy:
                for name, value in asyncio.run(burst(subject, proxy, lab.path(), size.crowd)).items():
                    samples.setdefault(subject, {}).setdefault(name, []).append(value)
    return _summed_up(samples)


_case = partial(Case, "3,000 tasks try a free lock each at once, at 20 ms", run=bursts)
CASES = {
    "burst-redis": _case(("redis-py", "RedisLock", "RedisSemaphore")),
    "burst-postgres": _case(("advisory lock", "SqlLock", "SqlSemaphore")),
}


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(CASES)))
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Turns of the subjects.")
@click.option("--quick", is_flag=True, help="A moment of everything, to see that it works.")
def main(names, rounds, quick):
    """Measure bursts of tries beside their peers, and print medians and ratios."""
    size = QUICK if quick else Size(rounds=3 * rounds)
    with Servers() as servers:
        for name in names or CASES:
            subjects = tuple(subject for subject in CASES[name].subjects if subject in REDIS | SQL)
            click.echo(table({"cases": {name: {"figures": bursts(servers, subjects, size)}}}))


if __name__ == "__main__":
    main()

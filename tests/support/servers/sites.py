"""Locks on the store that a value of ``ZKCOORD_HOSTS`` names, and what an operator sees of them."""

import threading
from contextlib import contextmanager

import pytest

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    AsyncRedisLock,
    AsyncSqlLock,
    AsyncZkLock,
    RedisLock,
    RedisSemaphore,
    SqlLock,
    SqlSemaphore,
    ZkLock,
    ZkSemaphore,
)
from zkcoord._stores.leases.store import read_queue
from zkcoord.cli.common.access import make_server
from zkcoord.cli.common.open_admin import open_for_reading
from zkcoord.cli.common.options import CliSettings


def lock_at(hosts, path, *, permits=None, **options):
    kinds = {"redis": (RedisLock, RedisSemaphore)}.get(hosts[:5], (SqlLock, SqlSemaphore))
    lock, semaphore = kinds if "://" in hosts else (ZkLock, ZkSemaphore)
    return semaphore(path, permits=permits, **options) if permits else lock(path, **options)


@contextmanager
def deadlock(hosts, root, *, permits=None):
    """Two threads hold one of ``root/a`` and ``root/b`` each, and wait for the other. Gives the tokens."""
    locks = {name: lock_at(hosts, f"{root}/{name}", permits=permits, label=f"worker {name}") for name in "ab"}
    both, tokens = threading.Barrier(2), {}

    def work(mine, other):
        with locks[mine] as grant:
            tokens[mine] = grant.token
            both.wait(PATIENCE_S)
            with pytest.raises(AcquireCancelledError):
                locks[other].acquire()
            both.wait(PATIENCE_S)

    workers = [in_thread(work, "a", "b")]
    try:
        # Tokens must differ, also within one tick of the server's clock: a lock's second token exceeds its first.
        wait_until(lambda: tokens)
        locks["b"].acquire().release()
        workers.append(in_thread(work, "b", "a"))
        wait_until(lambda: len(tokens) == 2 and all(len(members(hosts, one)) == 2 for one in locks.values()))
        yield tokens
    finally:
        for lock in locks.values():
            lock.cancel()
        for worker in workers:
            worker.result(PATIENCE_S)


def members(hosts, lock):
    if "://" not in hosts:
        return lock.queue()

    listed = read_queue(make_server(CliSettings(hosts=hosts)), lock.path, PATIENCE_S)
    return tuple(member for member in listed if member.raw)  # SQL writes the description afterwards


def look_at(hosts, path):
    with open_for_reading(CliSettings(hosts=hosts, timeout=PATIENCE_S)) as look:
        return look.members(path)


def async_lock_at(hosts, path, **options):
    kind = AsyncZkLock if "://" not in hosts else AsyncRedisLock if hosts[:5] == "redis" else AsyncSqlLock
    return kind(path, **options)

"""
Semaphores and read/write locks on Redis and SQL, stored limits, prefixes and the floor of tokens. Since 0.3.0.

A `store` is a URL.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

from common import PATIENCE_S, command, outcome, wait_until

import zkcoord

PREFIXES = ("", "shop")


def _make(store, prefix, kind, name, **options):
    cls = getattr(zkcoord, ("Redis" if store.startswith("redis") else "Sql") + kind)
    client = zkcoord.Prefixed(store, prefix) if prefix else store
    return cls(f"/permits/{name}", client=client, lease=PATIENCE_S, timeout=PATIENCE_S, **options)


def _locks(store, prefix, label):
    make = partial(_make, store, prefix, label=label)
    read, written = make("ReadWriteLock", "read"), make("ReadWriteLock", "written")
    return {
        "full": make("Semaphore", "full", permits=3),
        "resized": make("Semaphore", "resized", permits=None),
        "idle": make("Semaphore", "idle", permits=None),
        "reader beside a reader": read.read,
        "writer beside a reader": read.write,
        "reader beside a writer": written.read,
        "writer beside a writer": written.write,
        "plain": make("Lock", "plain"),
    }


def hold(store):
    """Take each kind under each prefix, print an empty list, and keep them until stdin ends."""
    # The waiters end before the process does: early releases can crash in OpenSSL if they exit during a connect.
    with ThreadPoolExecutor() as waiters, ExitStack() as stack:
        for prefix in PREFIXES:
            locks = _locks(store, prefix, f"import {prefix}")
            locks["resized"].resize(2)
            url = f"{store}?zkcoord_prefix={prefix}" if prefix else store
            assert not command("resize", "--hosts", url, "/permits/idle", "5")[0]
            stack.enter_context(locks["full"].acquire(permits=2))
            stack.enter_context(_locks(store, prefix, "export")["full"])
            for name in ("resized", "reader beside a reader", "writer beside a writer", "plain"):
                stack.enter_context(locks[name])
            waiter = _locks(store, prefix, "waiter")["full"]
            waiters.submit(lambda waiter=waiter: waiter.acquire().release())
            wait_until(lambda waiter=waiter: len(waiter.queue()) == 3)
        print(json.dumps([]), flush=True)
        sys.stdin.read()


def look(store):
    """Return the members of each lock, its free permits, and whether a newcomer gets it."""

    def describe(lock):
        members = [[one.host, one.label, one.kind, one.holds, one.token] for one in lock.queue()]
        found = {"members": members, "available": lock.available() if hasattr(lock, "available") else None}
        return found | {"is granted": _is_granted(lock)}

    return {
        f"{prefix}: {name}": outcome(describe, lock)
        for prefix in PREFIXES
        for name, lock in _locks(store, prefix, "newcomer").items()
    }


def _is_granted(lock):
    grant = lock.try_acquire()
    return grant is not None and grant.release()


def limits(store):
    """Take and release each lock; return how many permits are left of the stored limits."""
    found = {}
    for prefix in PREFIXES:
        for name, lock in _locks(store, prefix, "newcomer").items():
            lock.acquire().release()
            if name in ("resized", "idle"):
                found[f"{prefix}: {name}"] = lock.available()
    return found


def token(store, name):
    """Take and release a plain lock; return its token."""
    with _make(store, "", "Lock", name) as grant:
        return grant.token

"""On Redis and SQL, `why` and `deadlocks` read only the queues that can have several members, and miss none of them."""

import json
from contextlib import ExitStack
from unittest.mock import patch

import pytest

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import Lock, ReadWriteLock, Semaphore
from zkcoord._stores.default import server_of

STORES = [
    *("redis", "postgres", "sqlite", "memory"),
    *(pytest.param(kind, marks=pytest.mark.system) for kind in ("mariadb", "cluster")),
]

#: For each kind of lock, a function that makes one for a path and an owner.
KINDS = {
    "lock": lambda path, owner: Lock(path, owner=owner),
    "semaphore": lambda path, owner: Semaphore(path, permits=1),
    "writer": lambda path, owner: ReadWriteLock(path, owner=owner).write,
}


def wait_for(lock):
    with lock.acquire(timeout=PATIENCE_S):
        pass


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("name", ["plain", "[bäd*"], ids=["plain", "hashed"])
def test_only_contended_queues_are_read(store, name, hosts_of, use, path, zkcoord):
    use(hosts_of(store))
    root = f"{path}/{name}"
    busy_paths = {kind: f"{root}/{kind}" for kind in KINDS} | {"elsewhere": f"{root}-other/lock"}
    backend_class = type(server_of(None).record_backend)
    waiters = []
    with ExitStack() as stack:
        for number in range(3):
            stack.enter_context(Lock(f"{root}/quiet-{number}"))
        for kind, busy_path in busy_paths.items():
            make = KINDS.get(kind, KINDS["lock"])
            holder = make(busy_path, "first")
            stack.enter_context(holder)
            waiters.append(in_thread(wait_for, make(busy_path, "second")))
            wait_until(lambda holder=holder: len(holder.queue()) == 2)
        _, listing, _ = zkcoord("locks", root, "--json")
        with patch.object(
            backend_class, "read_queues", autospec=True, side_effect=backend_class.read_queues
        ) as read_queues:
            code, _, _ = zkcoord("deadlocks", root)
    for waiter in waiters:
        waiter.result(PATIENCE_S)

    read_paths = {path for call in read_queues.call_args_list for path in call.kwargs.get("names", ())}
    read_paths.discard("/")  # a command reads this lock to see that the store answers
    assert 6 == len(json.loads(listing))
    assert (0, {busy_paths[kind] for kind in KINDS}) == (code, read_paths)

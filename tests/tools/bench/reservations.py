"""The cases for reservations, and for the locks of any store beside each store's own. All run in this process."""

import time
from contextlib import ExitStack, closing
from datetime import timedelta
from functools import partial
from itertools import count
from operator import call

from kazoo.client import KazooClient

import zkcoord
from tests.support.faults.distant import Distant
from tests.tools.bench.cases import QUICK, Case, _summed_up, figure
from zkcoord._stores.zookeeper.coordinator import default
from zkcoord.recipes import Reservation


def _in_turns(cycles, size):
    found = {name: {"us": [], "client CPU us": []} for name in cycles}
    for turn in range(size.rounds + 1):
        for name, cycle in cycles.items():
            began, used = time.perf_counter(), time.process_time()
            for _ in range(size.cycles):
                cycle()
            if turn:  # the first one warms up
                found[name]["us"].append(1e6 * (time.perf_counter() - began) / size.cycles)
                found[name]["client CPU us"].append(1e6 * (time.process_time() - used) / size.cycles)
    return _summed_up(found)


def _hosts(lab, store):
    if store == "postgres":
        return f"postgresql://postgres@{lab.postgres}/postgres"
    return f"redis://{lab.redis.hosts}" if store == "redis" else lab.server.hosts


def _client(stack, hosts):
    return hosts if "://" in hosts else stack.enter_context(zkcoord.Coordinator(hosts))


def _paths(lab):
    return map(f"{lab.path()}/key-{{}}".format, count())


def _ours(client, paths):
    key = Reservation(next(paths), client=client)
    assert key.try_acquire("task", ttl=600)
    assert key.release("task")


def _kazoos(client, paths):
    path = next(paths)
    assert client.NonBlockingLease(path, timedelta(seconds=600), "task")
    client.delete(f"{path}/lease_holder")  # it has no release


def _set_nx(client, paths):
    path = next(paths)
    assert client.set(path, "task", nx=True, ex=600)
    client.delete(path)


def _cycles(stack, lab, store, hosts):
    cycles = {}
    if store == "zookeeper":
        kazoo = stack.enter_context(closing(KazooClient(hosts)))
        kazoo.start(30)
        stack.callback(kazoo.stop)
        cycles["NonBlockingLease"] = partial(_kazoos, kazoo, _paths(lab))
    elif store == "redis":
        import redis

        cycles["SET NX"] = partial(_set_nx, stack.enter_context(redis.Redis.from_url(hosts)), _paths(lab))
    return cycles | {"Reservation": partial(_ours, _client(stack, hosts), _paths(lab))}


def one_off(store, lab, subjects, size):
    """Take a key that nobody has used, and give it back. A proxy counts the packets of a further round."""
    hosts = _hosts(lab, store)
    port = hosts.rpartition(":")[2].partition("/")[0]
    with ExitStack() as stack:
        found = _in_turns(_cycles(stack, lab, store, hosts), size)
    with Distant(int(port), 0.0) as proxy, ExitStack() as stack:
        for name, cycle in _cycles(stack, lab, store, hosts.replace(f":{port}", f":{proxy.port}")).items():
            cycle()
            before = proxy.counts().packets
            for _ in range(size.cycles):
                cycle()
            found[name]["packets sent"] = figure([(proxy.counts().packets - before) / size.cycles])
    return found


def crowded(store, lab, subjects, size):
    """The same beside no other keys, and beside 100,000 living ones in the same directory."""
    others = 50 if size is QUICK else 100_000
    with ExitStack() as stack:
        client, paths = _client(stack, _hosts(lab, store)), _paths(lab)
        found = _in_turns({"alone": partial(_ours, client, paths)}, size)
        for _ in range(others):
            assert Reservation(next(paths), client=client).try_acquire("task", ttl=3600)
        return found | _in_turns({f"beside {others:,}": partial(_ours, client, paths)}, size)


def any_lock(ending, lock_of, store, lab, subjects, size):
    """A free lock of the default store, through one object and through a new one each time."""

    def hold(make):
        with make():
            pass

    own = {"zookeeper": "Zk", "redis": "Redis", "postgres": "Sql"}[store] + ending
    zkcoord.configure(_hosts(lab, store))
    try:
        makers = {name: partial(lock_of, getattr(zkcoord, name), lab.path()) for name in (own, ending)}
        kept = {name: partial(hold, lambda lock=make(): lock) for name, make in makers.items()}  # noqa: B008
        return _in_turns(kept | {f"{name}, new": partial(hold, make) for name, make in makers.items()}, size)
    finally:
        default.reset()


def _read_side(kind, path):
    return kind(path).read


CASES = {
    f"{name}-{store}": Case(about, ("zkcoord",), partial(run, store), program)
    for store, program in (("zookeeper", None), ("redis", "redis-server"), ("postgres", "psql"))
    for name, about, run in (
        ("reserve", "take a one-off key and give it back", one_off),
        ("reserve-crowded", "the same beside many living keys", crowded),
        ("any-lock", "a free Lock, beside the store's own class", partial(any_lock, "Lock", call)),
        ("any-permit", "the same for a permit", partial(any_lock, "Semaphore", partial(call, permits=3))),
        ("any-read", "the same for a read lock", partial(any_lock, "ReadWriteLock", _read_side)),
    )
}

"""The cases for waiters and renewals on Redis and PostgreSQL."""

import socket
import struct
import time
from bisect import bisect
from contextlib import ExitStack

from tests.tools.bench.cases import QUICK, Case, _summed_up, contended, cycles, figure
from tests.tools.bench.subjects import POOLED, SQL

PEERS = ("python-redis-lock", "RedisLock", "advisory lock", "SqlLock")


def passed(lab, subjects, size):
    """Eight processes hold one lock in turn, for 10 ms each. In strict order, a waiter sees seven grants to others."""
    found = {}
    for subject in subjects:
        with lab.workers(subject, 8) as workers:
            for seconds in (size.contended_s / 4, 2 * size.contended_s):  # the first round warms up
                for worker in workers:
                    worker.send("waits", seconds, 0.01)
                waits = [wait for worker in workers for wait in worker.answer()]
        grants = sorted(got for _, got in waits)
        most = max(bisect(grants, got) - bisect(grants, began) - 1 for began, got in waits)
        found[subject] = {"most grants in one wait": figure([most]), "grants": figure([len(grants)])}
    return found


def after_long_wait(lab, subjects, size):
    """From the start of a release to the grant in another process, which has waited for ten seconds or more."""
    found = {subject: {"us": []} for subject in subjects}
    with ExitStack() as stack:
        pairs = {subject: stack.enter_context(lab.workers(subject, 2)) for subject in subjects}
        for holder, waiter in pairs.values():
            holder.ask("keep", size.rounds)
            waiter.ask("want", size.rounds)
        time.sleep(0.5 if size is QUICK else 10.0)
        for _ in range(size.rounds):
            for subject, (holder, waiter) in pairs.items():
                waiter.send("granted")
                time.sleep(0.037)
                released = holder.ask("let_go")
                found[subject]["us"].append(1e6 * (waiter.answer() - released))
    return _summed_up(found)


def renewals(lab, subjects, size):
    """Hold many locks in one process for a lease, and do nothing else."""
    found, seconds = {}, 0.5 if size is QUICK else 10.0
    for subject in subjects:
        with lab.workers(subject) as (worker,):
            share, lost = worker.ask("renew", size.held, seconds)
        found[subject] = {"% of a core": figure([100 * share]), "lost": figure([lost])}
    return found


def round_trips(lab, subjects, size):
    """Count the requests of a cycle as the kernel does: each is one packet, and waits for its answer."""
    return {name: _trips_of(SQL[name](lab.postgres, lab.path()), size) for name in subjects}


def _trips_of(subject, size):
    connect, opened, found = subject.connect, [], {"new path": [], "used path": []}

    def noting(**options):
        opened.append(connect(**options))
        return opened[-1]

    def packets():
        total = 0
        for connection in [one for one in opened if not one.closed]:
            with socket.fromfd(connection.fileno(), socket.AF_INET, socket.SOCK_STREAM) as end:
                info = end.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 160)
            total += struct.unpack_from("=I", info, 156)[0]  # tcpi_data_segs_out
        return total

    subject.connect = noting
    locks = [subject.make(f"{subject.path}-{number}") for number in range(min(20, size.cycles))]
    for counts in found.values():
        for lock in locks:
            before = packets()
            with lock:
                pass
            counts.append(packets() - before)
    for connection in (subject, *opened):
        connection.close()
    return {name: figure(counts) for name, counts in found.items()}


CASES = {
    "stores-order": Case("grants that pass one waiter, 8 processes", PEERS, passed),
    "stores-wake": Case("hand-over after a wait of 10 s", PEERS, after_long_wait),
    "stores-2": Case("2 processes want one lock", PEERS, contended(2)),
    "stores-8": Case("8 processes want one lock", PEERS, contended(8)),
    "stores-pooler": Case("a free lock behind pgbouncer, and without it", ("SqlLock", *POOLED), cycles),
    "stores-held": Case("10,000 leases held by one process", ("RedisLock", "SqlLock"), renewals),
    "stores-trips": Case(
        "round trips of a free lock on PostgreSQL", ("advisory lock", "SqlLock"), round_trips
    ),
}

"""
Locks on Redis and SQL while something goes wrong: each of the faults that locks of other libraries really had.

Nothing stays stuck for longer than a lease, and nobody is told "held" wrongly. What needs a test of its own nowhere,
since there is nothing of the kind here: advisory locks and ``GET_LOCK``, a wake-up that may be missed (``LISTEN``),
names that are hashed to a few bits, and a lock without a lease. `RunOnce` is for ZooKeeper only, where its slots are.
Timeouts are not checked to 50 ms: no test has tight time limits.
"""

import asyncio
import contextlib
import os
import random
import signal
import subprocess
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.servers.databases import Database, MariaDb, Postgres, Redis
from tests.support.servers.lease_servers import Store
from tests.support.servers.lease_servers import kind as kind
from tests.support.servers.lease_servers import server as server
from tests.support.servers.lease_servers import store as store
from tests.support.servers.stores import LEASE_S
from tests.support.waiting import PATIENCE_S, ROOM_S, in_thread, wait_until
from zkcoord import (
    AcquireTimeoutError,
    ConfigError,
    ConnectionLostError,
    SqlLock,
    Status,
)
from zkcoord._runtime.clock import now
from zkcoord._stores.leases.connections import MAX_CONNECTIONS
from zkcoord._stores.leases.lease import REQUEST_TIMEOUT_S
from zkcoord._stores.leases.shared.participation import Participation

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[3]


def holds_for(grant: Any, seconds: float) -> None:
    """Look all the time that a grant stays held."""
    give_up = time.monotonic() + seconds
    while time.monotonic() < give_up:
        grant.check()
        time.sleep(0.01)


def refused_clients(server: Database) -> dict[str, Any]:
    """Clients with a wrong password, user or database, or without a right."""
    if isinstance(server, Redis):
        where = f"127.0.0.1:{server.port}"
        server.client().acl_setuser("careful", enabled=True, passwords=["+secret"], categories=["+@all"])
        server.client().execute_command(*"ACL SETUSER barred on nopass ~* +@all -time -mget".split())
        return {
            "command": f"redis://barred:any@{where}",
            "password": f"redis://careful:wrong@{where}",
            "user": f"redis://nobody@{where}",
            "db": f"redis://{where}/99",
            "name": f"redis://{where}?client_name=a%20b",
            "right": f"redis://careful:secret@{where}",  # to any key
        }
    assert isinstance(server, Postgres | MariaDb)
    database = "dbname" if isinstance(server, Postgres) else "database"
    clients = {
        "password": partial(server.connect, user="careful", password="wrong"),
        "user": partial(server.connect, user="nobody"),
        "db": partial(server.connect, **{database: "missing"}),
    }
    if isinstance(server, Postgres):
        with server.connect(autocommit=True) as connection:
            connection.execute("CREATE ROLE careful LOGIN PASSWORD 'secret'; CREATE ROLE reader LOGIN")
            rule = "host all careful all scram-sha-256"
            add = f'cat >/dev/null; sed -i "1i {rule}" pg_hba.conf'  # it must read what it is sent
            connection.execute(f"COPY (SELECT 1) TO PROGRAM '{add}'")
            connection.execute("SELECT pg_reload_conf()")
        wait_until(lambda: not server.is_ready(user="careful"))
        clients["right"] = partial(server.connect, options="-c role=reader")
    return clients


def test_refused_client_is_told_at_once(store: Store) -> None:
    """Without a timeout it would wait for ever, as for a server that is down."""
    store.lock().acquire().release()  # makes the table
    for name, client in refused_clients(store.server).items():
        lock = store.lock_class("/faults", client=client)
        for ask in (lock.acquire, lock.queue):
            with pytest.raises(ConfigError, match="rejects this client: check the user, password"):
                pytest.fail(f"wrong {name}: {in_thread(ask).result(PATIENCE_S)}")


def test_missing_right_to_make_the_table_names_the_statement(store: Store) -> None:
    """An administrator can run that; then the lock works."""
    if not isinstance(store.server, Postgres):
        pytest.skip("in Redis there is no table, and one server with roles will do")
    with store.server.connect(autocommit=True) as connection:
        connection.execute("DROP TABLE IF EXISTS zkcoord_locks; CREATE ROLE clerk LOGIN")
        lock = SqlLock("/faults", client=partial(store.server.connect, options="-c role=clerk"))
        with pytest.raises(ConfigError, match=r"ask the administrator to run: CREATE TABLE") as caught:
            lock.acquire()
        connection.execute(str(caught.value).partition("run: ")[2])
        connection.execute("GRANT SELECT, INSERT, UPDATE, DELETE ON zkcoord_locks TO clerk")
    assert lock.acquire(timeout=PATIENCE_S).release()


def test_one_broken_connection_costs_nothing(store: Store) -> None:
    with store.lock() as grant:
        store.link.desert()
        store.link.restore()
        broken_at = now()
        wait_until(lambda: grant.check() or grant._lease.lease_began_at > broken_at)


def test_restart_of_the_server_costs_nothing(store: Store) -> None:
    grant, waiting = store.lock(lease=30.0).acquire(), store.lock()
    following = in_thread(waiting.acquire)
    store.server.kill()
    store.server.start()
    holds_for(grant, 0.5)
    assert not following.done()
    assert grant.release()
    assert following.result(PATIENCE_S).release()


@pytest.mark.parametrize("fault", ["silent", "restarted"])
def test_renewal_and_release_during_an_outage_are_made_up_for(store: Store, fault: str) -> None:
    kept, freed = (store.lock(path, lease=300.0).acquire() for path in ("/kept", "/freed"))
    store.link.black_hole() if fault == "silent" else store.server.kill()
    kept._lease.lease_began_at -= 110.0  # more than a third of the lease: the renewal is due
    sent = kept._lease.lease_began_at
    freed.release()
    wait_until(lambda: kept._lease.due > 0)  # it is being tried
    store.link.restore() if fault == "silent" else store.server.start()
    wait_until(lambda: kept._lease.lease_began_at > sent)
    assert kept.release()
    assert store.beside("/freed", timeout=PATIENCE_S).acquire().release()


@pytest.mark.timing
def test_silent_server_keeps_nobody_waiting_beyond_a_timeout(store: Store) -> None:
    grant = store.lock(lease=20.0).acquire()
    store.server.signal(signal.SIGSTOP) if isinstance(store.server, Redis) else store.link.black_hole()
    try:
        began = time.monotonic()
        with pytest.raises(ConnectionLostError):
            store.lock("/other").acquire(timeout=0.3)
        assert (
            time.monotonic() - began < REQUEST_TIMEOUT_S
        )  # not only when the question to the server is given up
        with pytest.raises(ConnectionLostError):
            store.lock("/other").try_acquire()
        assert Status.HELD is grant.status
    finally:
        store.server.signal(signal.SIGCONT)
        store.link.restore()
    holds_for(grant, 0.5)
    assert grant.release()


@pytest.mark.timing
def test_silent_server_delays_no_renewal_on_another(store: Store, tmp_path: Path) -> None:
    import sqlite3

    elsewhere = SqlLock("/faults", client=partial(sqlite3.connect, tmp_path / "locks.db"), lease=6.0)
    with elsewhere as grant:
        waiting = [store.lock(f"/{number}") for number in range(10)]
        store.link.black_hole()
        tries = [in_thread(lock.try_acquire) for lock in waiting]
        proven = grant._lease.lease_began_at
        wait_until(lambda: grant._lease.lease_began_at > proven)
        grant.check()
        assert all(isinstance(one.exception(PATIENCE_S), ConnectionLostError) for one in tries)


def test_redis_remembers_the_token_for_as_long_as_the_lock_is_held(store: Store) -> None:
    if not isinstance(store.server, Redis) or store.kind != "Lock":
        pytest.skip("in a database or a roster it stands beside the owner")
    with store.lock() as grant, store.server.client() as client:
        client.expire("zkcoord:token:/faults", 3_600)  # as 23 hours later
        wait_until(lambda: client.ttl("zkcoord:token:/faults") > 3_600)
        assert [grant.token] == [member.token for member in store.beside().queue()]


@pytest.mark.parametrize("step", ["acquire", "release"])
@pytest.mark.parametrize("is_applied", [False, True], ids=["not applied", "answer lost"])
def test_step_that_breaks_once_is_made_up_for(
    store: Store, monkeypatch: pytest.MonkeyPatch, step: str, is_applied: bool
) -> None:
    lock = store.lock(lease=30.0)
    steps = lock._renewer().store if store.kind == "Lock" else Participation
    real, broken = getattr(steps, step), []

    def breaking(connection: Any, *arguments: Any, **keywords: Any) -> Any:
        if broken:
            return real(connection, *arguments, **keywords)
        broken.append(is_applied and real(connection, *arguments, **keywords))
        raise ConnectionResetError("cut")

    monkeypatch.setattr(steps, step, breaking)
    assert lock.acquire().release()
    assert broken
    assert store.beside(timeout=10.0).acquire().release()


@pytest.mark.timing
def test_given_up_acquire_whose_answer_was_lost_leaves_nothing(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = store.lock(lease=30.0)
    steps = lock._renewer().store if store.kind == "Lock" else Participation
    take = steps.acquire

    def mute(*arguments: Any, **values: Any) -> Any:
        take(*arguments, **values)
        raise ConnectionResetError("cut")

    monkeypatch.setattr(steps, "acquire", mute)
    with pytest.raises(ConnectionLostError) as caught:
        lock.acquire(timeout=0.1)
    assert caught.value.maybe_applied
    monkeypatch.setattr(steps, "acquire", take)
    assert store.beside(timeout=10.0).acquire().release()


@pytest.mark.timing
def test_killed_holder_frees_the_lock_within_a_lease_and_a_paused_one_is_told(store: Store) -> None:
    source = "grant = make(1.0).acquire(); print(grant.token, flush=True); input(); print(grant.status, flush=True)"
    for number in (signal.SIGSTOP, signal.SIGKILL):
        with subprocess.Popen(
            store.script(source), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
        ) as holder:
            assert holder.stdout is not None
            assert holder.stdin is not None
            try:
                token = int(holder.stdout.readline())
                began = time.monotonic()
                holder.send_signal(number)
                with store.beside(timeout=PATIENCE_S) as grant:
                    assert grant.token > token
                    assert time.monotonic() - began < 1.0 + 0.6 + 10 * ROOM_S
                    if number == signal.SIGSTOP:
                        holder.stdin.write("\n")
                        holder.stdin.flush()
                        holder.send_signal(signal.SIGCONT)
                        assert "LOST\n" == holder.stdout.readline()
            finally:
                holder.kill()


def test_many_holds_and_waiters_need_few_threads_and_connections(store: Store) -> None:
    lock, lease_s = store.lock("/holds/0"), 4 * LEASE_S
    client = lock._client
    before = threading.active_count()
    grants = [
        store.lock_class(f"/holds/{number}", client=client, lease=lease_s).acquire() for number in range(100)
    ]
    waiting = [store.lock_class(f"/holds/{number}", client=client) for number in range(100)]
    threads = [in_thread(partial(one.acquire, timeout=PATIENCE_S)) for one in waiting]
    wait_until(lambda: all(one._waiting for one in waiting))

    assert threading.active_count() - before <= len(threads) + 20  # other tests' threads come and go
    assert store.link.connections <= MAX_CONNECTIONS + 1  # and the listener
    proven = [grant._lease.lease_began_at for grant in grants]
    wait_until(
        lambda: all(grant._lease.lease_began_at > sent for grant, sent in zip(grants, proven, strict=True))
    )
    assert all(Status.LOST is not grant.status for grant in grants)
    assert all(grant.release() for grant in grants)
    assert all(one.result(PATIENCE_S).release() for one in threads)


def test_who_takes_it_again_and_again_does_not_starve_another(store: Store) -> None:
    hold_s, stop = 0.01, threading.Event()
    hog, other = store.beside(), store.beside()
    takes = 0

    def take() -> None:
        nonlocal takes
        while not stop.is_set():
            with hog:
                takes += 1
                time.sleep(hold_s)

    taking = in_thread(take)
    waits = []
    for _ in range(21):
        before = takes
        with other:
            waits.append(takes - before)
        time.sleep(hold_s)
    stop.set()
    taking.result(PATIENCE_S)
    assert sorted(waits)[10] < 10


def test_cancelled_acquires_and_releases_leave_nothing_behind(store: Store) -> None:
    draw = random.Random(7)

    async def main() -> None:
        lock = store.asyncio(lease=60.0)

        async def turn() -> None:
            await (await lock.acquire()).release()

        for _ in range(100):
            turning = asyncio.create_task(turn())
            await asyncio.sleep(draw.uniform(0.0, 0.005))
            turning.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await turning

    asyncio.run(main())
    assert store.beside(timeout=10.0).acquire().release()


@pytest.mark.timing
def test_fork_leaves_the_parents_hold_and_connections_alone(store: Store) -> None:
    lock = store.beside()
    with lock as grant:
        child = os.fork()
        if child == 0:
            code = 1
            try:
                with pytest.raises(Exception, match="process"):
                    grant.release()
                assert [grant.token] == [member.token for member in lock.queue(timeout=PATIENCE_S)]
                with pytest.raises(AcquireTimeoutError):
                    lock.acquire(timeout=3.0)
                code = 0
            finally:
                os._exit(code)
        assert 0 == os.waitpid(child, 0)[1]
        ended_at = now()
        wait_until(lambda: grant.check() or grant._lease.lease_began_at > ended_at)


#: The system may have no thread left at exit.
NO_THREADS = "\nfrom zkcoord._runtime import process; process.start = lambda thread: False"


@pytest.mark.parametrize("more", ["", NO_THREADS], ids=["threads", "no threads"])
def test_exit_gives_everything_back(store: Store, more: str) -> None:
    subprocess.run(
        store.script("kept = make(60.0).acquire()" + more), cwd=ROOT, check=True, timeout=PATIENCE_S
    )
    assert store.beside(timeout=10.0).acquire().release()


STRIKES = """
import random, signal, threading, time
random.seed(7)
signal.signal(signal.SIGALRM, signal.default_int_handler)
lock, struck = make(60.0), 0
with lock: pass
for _ in range(60):
    end = time.monotonic() + 0.1
    try:
        signal.setitimer(signal.ITIMER_REAL, random.uniform(0.00002, 0.0015))
        while time.monotonic() < end:  # what strikes in a finalizer is only reported
            with lock: pass
    except KeyboardInterrupt:
        struck += 1
assert struck > 40, struck
freed = []
thread = threading.Thread(target=lambda: freed.append(lock.acquire(timeout=5.0).release()))
thread.start()
thread.join()
assert [True] == freed
"""


def test_interrupts_leave_nothing_behind(store: Store) -> None:
    """Ctrl-C at many moments of acquire and release, on the main thread."""
    done = subprocess.run(store.script(STRIKES), cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert 0 == done.returncode, done.stderr[-2000:]

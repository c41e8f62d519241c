"""
The usual forms of kazoo programs, with kazoo's lock and with ours, under the same faults: who is inside afterwards?

A program is a generator on a thread of its own. It acquires and yields. After the fault it yields those of its parts
that are at work, and then it ends. A rival with kazoo's lock is inside, too, if it can get the lock.
"""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
from kazoo.client import KazooClient

from tests.support.faults.proxy import FaultProxy
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import Coordinator, compat
from zkcoord.server import EmbeddedServer

SESSION_S = 4.0

NOBODY, HOLDER, RIVAL = set(), {"holder"}, {"rival"}
BOTH, TWICE = {"holder", "rival"}, {"holder", "second run"}


def states_of(zk):
    states = []
    zk.add_listener(states.append)
    return states


def acquired(zk, path, kind="Lock"):
    lock = getattr(zk, kind)(path)
    assert lock.acquire()
    return lock


def acquires_and_releases(zk, path, kind="Lock"):
    lock = acquired(zk, path, kind)
    yield
    yield HOLDER
    lock.release()


def reads(zk, path):
    return acquires_and_releases(zk, path, "ReadLock")


def writes(zk, path):
    return acquires_and_releases(zk, path, "WriteLock")


def has_a_block(zk, path):
    with suppress(compat.LockLostError), zk.Lock(path):
        yield
        yield HOLDER


def is_elected(zk, path):
    leads, ends = threading.Event(), threading.Event()
    running = in_thread(zk.Election(path).run, lambda: leads.set() or ends.wait(PATIENCE_S))
    assert leads.wait(PATIENCE_S)
    yield
    yield HOLDER
    ends.set()
    assert isinstance(running.exception(PATIENCE_S), compat.LockLostError | None)


def acquires_in_a_thread_that_ends(zk, path):
    lock = in_thread(acquired, zk, path).result(PATIENCE_S)
    yield
    yield HOLDER
    lock.release()


def releases_if_acquired(zk, path):
    lock = acquired(zk, path)
    yield
    yield HOLDER
    if lock.is_acquired:
        lock.release()


def keeps_no_object(zk, path):
    acquired(zk, path)
    yield
    yield HOLDER


def makes_an_object_for_each_run(zk, path):
    first, second = acquired(zk, path), zk.Lock(path)
    yield
    yield TWICE if second.acquire(blocking=False) else HOLDER
    first.release()
    second.release()


def shares_the_object_among_threads(zk, path):
    lock = acquired(zk, path)
    yield
    with ThreadPoolExecutor(1) as other:
        is_in = other.submit(lock.acquire, timeout=SESSION_S / 4).result(PATIENCE_S)
        yield TWICE if is_in else HOLDER
        lock.release()
        other.submit(lock.release)


def tries_its_own_lock(zk, path):
    lock = acquired(zk, path)
    yield
    yield TWICE if lock.acquire(blocking=False) else HOLDER
    lock.release()


def waits_for_its_own_lock(zk, path):
    lock = acquired(zk, path)
    yield
    yield TWICE if lock.acquire(timeout=SESSION_S / 2) else HOLDER
    lock.release()


def stops_when_lost(zk, path):
    lock, states = acquired(zk, path), states_of(zk)
    yield
    yield NOBODY if "LOST" in states else HOLDER
    lock.release()


def releases_when_suspended(zk, path):
    lock, states = acquired(zk, path), states_of(zk)
    yield
    assert "SUSPENDED" in states or "LOST" in states
    lock.release()
    yield NOBODY


def gives_up_and_keeps_the_object(zk, path):
    lock = acquired(zk, path)
    yield
    yield NOBODY
    lock.release()


def gives_up_and_drops_the_object(zk, path):
    lock = acquired(zk, path)
    yield
    del lock
    yield NOBODY


def checks_between_steps(zk, path):
    lock = acquired(zk, path)
    yield
    yield HOLDER if lock.is_acquired else NOBODY
    lock.release()


def checks_in_a_block_and_works_on(zk, path):
    lock = zk.Lock(path)
    with suppress(compat.LockLostError), lock:
        yield
        in_thread(lambda: lock.is_acquired).result(PATIENCE_S)
        yield HOLDER


def serves_a_health_page(zk, path):
    lock = acquired(zk, path)
    yield
    in_thread(lambda: lock.is_acquired).result(PATIENCE_S)
    yield HOLDER
    lock.release()


def resets_is_acquired_and_works_on(zk, path):
    lock = acquired(zk, path)
    yield
    lock.is_acquired = False
    yield HOLDER


#: Who is inside after a blip, after a restart that the session survives, and after the session's expiry. A pair is a
#: difference that stays: first with kazoo's lock, then with ours.
INSIDE = {
    acquires_and_releases: (HOLDER, HOLDER, BOTH),
    reads: (HOLDER, HOLDER, BOTH),
    writes: (HOLDER, HOLDER, BOTH),
    has_a_block: (HOLDER, HOLDER, BOTH),
    is_elected: (HOLDER, HOLDER, BOTH),
    acquires_in_a_thread_that_ends: (HOLDER, HOLDER, BOTH),
    releases_if_acquired: (HOLDER, HOLDER, BOTH),
    keeps_no_object: (HOLDER, HOLDER, BOTH),
    makes_an_object_for_each_run: (HOLDER, HOLDER, TWICE),
    checks_in_a_block_and_works_on: (HOLDER, HOLDER, BOTH),
    serves_a_health_page: (HOLDER, HOLDER, BOTH),
    stops_when_lost: (HOLDER, HOLDER, RIVAL),
    releases_when_suspended: (RIVAL, RIVAL, RIVAL),
    gives_up_and_keeps_the_object: (NOBODY, NOBODY, RIVAL),
    # Our object can be acquired again once its znode is gone.
    shares_the_object_among_threads: (HOLDER, HOLDER, (BOTH, TWICE)),
    tries_its_own_lock: (HOLDER, HOLDER, (BOTH, TWICE)),
    # We free a lost lock that the program has seen or dropped.
    checks_between_steps: (HOLDER, (HOLDER, RIVAL), (BOTH, RIVAL)),
    gives_up_and_drops_the_object: (NOBODY, (NOBODY, RIVAL), RIVAL),
    # These have two holders where kazoo has one. The manual warns of them.
    waits_for_its_own_lock: (HOLDER, (HOLDER, TWICE), (BOTH, TWICE)),
    resets_is_acquired_and_works_on: ((HOLDER, BOTH), (HOLDER, BOTH), BOTH),
}

#: We give up a session that is not served if the program can hear of that, and kazoo keeps it.
INSIDE_WITHOUT_QUORUM = {stops_when_lost: (HOLDER, RIVAL), acquires_and_releases: (HOLDER, BOTH)}

#: With kazoo's lock or ours, these hold the lock to the end of their session.
NEVER_RELEASE = {keeps_no_object, gives_up_and_drops_the_object, resets_is_acquired_and_works_on}


def blip(server, proxy, clients):
    proxy.drop_connections()


def restart(server, proxy, clients):
    server.stop()
    accepted = proxy.accepted
    wait_until(lambda: proxy.accepted >= accepted + 2 * len(clients))  # as a dying server does
    proxy.cut()
    time.sleep(SESSION_S + 0.5)
    server.start()
    proxy.restore()


def expiry(server, proxy, clients):
    for client in clients:
        assert server.expire(client.client_id[0])


def no_quorum(server, proxy, clients):
    server.stop()  # the proxy still accepts connections
    time.sleep(SESSION_S + 0.5)
    wait_until(lambda: "LOST" == clients[1].state)
    server.start()


def column(number):
    return {program: row[number] for program, row in INSIDE.items()}


TABLES = {blip: column(0), restart: column(1), expiry: column(2), no_quorum: INSIDE_WITHOUT_QUORUM}


def connect(stack, hosts):
    client = KazooClient(hosts, SESSION_S, connection_retry={"max_tries": -1, "max_delay": 0.1})
    stack.callback(client.close)
    stack.callback(client.stop)
    client.start(PATIENCE_S)
    return client


def is_free(rival, path):
    lock = rival.WriteLock(path)
    return lock.acquire(blocking=False) and lock.release()


@pytest.mark.timing
def test_session_is_kept_without_a_quorum_while_an_unaware_holder_has_no_listener():
    with ExitStack() as stack:
        server = stack.enter_context(EmbeddedServer(tick_time=0.2))
        proxy = stack.enter_context(FaultProxy("127.0.0.1", server.port))
        names = "unaware", "watch", "block", "listener", "aware", "released"
        clients = {name: compat.install(connect(stack, proxy.hosts)) for name in names}
        sessions = {name: client.client_id for name, client in clients.items()}
        locks = {name: client.Lock(f"/{name}") for name, client in clients.items()}
        stack.enter_context(suppress(compat.LockLostError))
        stack.enter_context(locks["block"])
        for name in set(names) - {"block"}:
            assert locks[name].acquire()
            stack.callback(locks[name].release)
        clients["watch"].DataWatch("/settings", lambda *_: None)
        states_of(clients["listener"])

        server.stop()  # the proxy still accepts connections
        wait_until(lambda: "LOST" == clients["listener"].state)
        for lock in locks.values():  # a health page
            assert not in_thread(getattr, lock, "is_acquired").result(PATIENCE_S)
        assert not locks["aware"].is_acquired
        locks["released"].release()
        wait_until(lambda: "LOST" == clients["aware"].state == clients["released"].state)
        server.start()
        wait_until(lambda: all(client.connected for client in clients.values()))

        kept = [name for name in names if sessions[name] == clients[name].client_id]
        assert ["unaware", "watch", "block"] == kept
        rival = connect(stack, server.hosts)
        assert not any(is_free(rival, f"/{name}") for name in kept)


@pytest.mark.timing
@pytest.mark.filterwarnings("ignore:.* was dropped without release:ResourceWarning")
@pytest.mark.parametrize("fault", TABLES, ids=lambda fault: fault.__name__)
def test_who_is_inside(fault):
    with ExitStack() as stack:
        server = stack.enter_context(EmbeddedServer(tick_time=0.2))
        proxy = stack.enter_context(FaultProxy("127.0.0.1", server.port))
        clients = [connect(stack, proxy.hosts), compat.install(connect(stack, proxy.hosts))]
        expected, programs, releasing = {}, {}, []
        for program, cell in TABLES[fault].items():
            for side, client in enumerate(clients):
                path = f"/{program.__name__}/{['kazoo', 'ours'][side]}"
                expected[path] = cell[side] if isinstance(cell, tuple) else cell
                programs[path] = stack.enter_context(ThreadPoolExecutor(1)), program(client, path)
                releasing += [] if program in NEVER_RELEASE else [path]

        def step():
            steps = {path: thread.submit(next, program, None) for path, (thread, program) in programs.items()}
            return {path: one.result(PATIENCE_S) for path, one in steps.items()}

        def inside():
            return {
                path: parts | (RIVAL if is_free(rival, path) else NOBODY) for path, parts in at_work.items()
            }

        step()
        heard = [states_of(client) for client in clients]
        fault(server, proxy, clients)
        wait_until(lambda: all(["CONNECTED"] == states[-1:] for states in heard))
        with clients[1].Lock("/flush"):  # any delete of a lost znode is sent by now
            Coordinator.of(clients[1]).session().wait_for_service_thread()
        at_work, rival = step(), connect(stack, server.hosts)

        with suppress(AssertionError):  # the comparison below says more
            wait_until(lambda: expected == inside(), 3 * SESSION_S)
        assert expected == inside()
        step()
        wait_until(lambda: all(is_free(rival, path) for path in releasing))

"""`RedisLock` on a majority of three servers, while some of them fail. `test_line` runs on it, too."""

import asyncio
import signal
import threading
import time
import uuid
from contextlib import contextmanager

import pytest

from tests.support.checks.section import Section
from tests.support.faults.link import Link
from tests.support.servers.databases import Redis
from tests.support.servers.lease_places import make_due
from tests.support.servers.stores import LEASE_S
from tests.support.servers.zookeeper import free_port
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AsyncRedisLock, ConfigError, ConnectionLostError, RedisLock
from zkcoord._stores.redis import redlock
from zkcoord.errors import explain

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def servers(started):
    return [started(Redis, "--appendonly", "no") for _ in range(3)]


@pytest.fixture
def path():
    return f"/{uuid.uuid4().hex}"


def urls(servers):
    """As those of another process."""
    return [f"redis://127.0.0.1:{server.port}?client_name={uuid.uuid4().hex}" for server in servers]


@pytest.fixture
def lock(servers, path):
    made = []

    def make(**options):
        made.append(
            RedisLock(path, **{"client": urls(servers), "lease": 600, "timeout": PATIENCE_S, **options})
        )
        return made[-1]

    yield make
    for one in made:
        one._renewer().leases.clear()  # or the release of a failed acquire is repeated during later tests


@contextmanager
def killed(server):
    """It comes back empty."""
    server.kill()
    try:
        yield
    finally:
        server.start()


@contextmanager
def frozen(server):
    server.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        server.signal(signal.SIGCONT)


@contextmanager
def restarted_empty(server):
    server.kill()
    server.start()
    yield


def renew(*grants):
    for grant in grants:
        grant._lease.due = 0.0
    began = make_due(grants)
    wait_until(lambda: all(grant._lease.lease_began_at > began for grant in grants))


def until_on_all(servers, *grants):
    def is_everywhere():
        renew(*grants)
        return all(
            server.client().getrange(f"zkcoord:{grant.path}", 0, 32).decode() == grant._lease.id + "{"
            for server in servers
            for grant in grants
        )

    wait_until(is_everywhere)


@pytest.mark.parametrize("fault", [killed, frozen, restarted_empty])
def test_minority_that_fails_costs_no_lock_and_no_turn(servers, lock, fault):
    grant, tokens, section = lock().acquire(), [], Section()
    until_on_all(servers, grant)

    def turns(mine):
        for _ in range(5):
            with mine as turn:
                section.visit()
                tokens.append(turn.token)

    with fault(servers[0]):
        assert lock().try_acquire() is None
        renew(grant)
        assert [grant.token] == [member.token for member in lock().queue()]
        rivals = [in_thread(turns, lock()) for _ in range(3)]
        assert grant.release()
        for rival in rivals:
            rival.result(PATIENCE_S)
    section.check(visits=15)
    with lock() as last:
        tokens = [grant.token, *tokens, last.token]
    assert sorted(set(tokens)) == tokens


@pytest.mark.parametrize("count", [1, 3], ids=["alone", "batch"])
def test_lock_outlives_a_restart_of_each_server_in_turn(servers, path, count):
    client = urls(servers)
    grants = [RedisLock(f"{path}/{number}", client=client, lease=600).acquire() for number in range(count)]
    until_on_all(servers, *grants)
    for server in servers:
        with restarted_empty(server):
            until_on_all(servers, *grants)
    assert [grants[0].token] == [member.token for member in RedisLock(f"{path}/0", client=client).queue()]
    assert all(grant.release() for grant in grants)


def test_token_rises_without_the_server_whose_clock_is_ahead(servers, lock, path):
    ahead = 2 * time.time_ns() // 1000
    servers[0].client().set(f"zkcoord:token:{path}", ahead)
    with killed(servers[2]), lock() as first:
        assert first.token > ahead
    with killed(servers[0]), lock() as second:
        assert second.token > first.token


@pytest.mark.timing
def test_without_a_majority_nobody_gets_it(servers, lock):
    with killed(servers[0]), killed(servers[2]), pytest.raises(ConnectionLostError) as caught:
        lock().queue()
    assert "no majority of 3 Redis servers: server 1: " in explain(caught.value)
    with killed(servers[0]), frozen(servers[2]), pytest.raises(ConnectionLostError):
        lock().acquire(timeout=0.5)
    assert lock().acquire().release()


@pytest.mark.timing
def test_holder_that_reaches_a_minority_is_told_before_the_next_one_starts(servers, lock):
    with Link(servers[0].port) as one, Link(servers[1].port) as two:
        grant = lock(client=urls([one, two, servers[2]]), lease=LEASE_S).acquire()
        one.black_hole()
        two.black_hole()
        with in_thread(lock().acquire).result(PATIENCE_S) as following:
            assert grant._lease.deadline < following._hold.granted_at
            assert grant.token < following.token
    assert "deadline" == grant.loss_reason


def test_lock_that_a_majority_has_forgotten_is_lost_and_not_copied_back(servers, lock):
    grant = lock().acquire()
    until_on_all(servers, grant)
    with restarted_empty(servers[0]), restarted_empty(servers[1]):
        make_due([grant])
        assert grant.lost.wait(PATIENCE_S)
    assert "deleted" == grant.loss_reason
    assert lock().acquire().release()


def test_lease_on_a_server_that_has_missed_the_release_is_replaced(servers, lock, path):
    servers[0].client().set(f"zkcoord:{path}", "a" * 32 + "{}", ex=600)
    wait_until(lambda: () == lock().queue())
    with lock() as grant:
        until_on_all(servers, grant)


def test_requests_that_arrive_late_leave_the_holder_alone(servers, lock, path):
    with lock() as grant:
        until_on_all(servers, grant)
        mine, earlier = grant._lease.id, ("a" * 32, "{}", 600_000, grant.token - 1)
        store = grant._renewer.store.notifiers[0]
        link = store.connect()
        before = store.holder(link, path)
        for script, *values in [
            (redlock._COPY, *earlier),
            (redlock._CONFIRM, *earlier),
            (redlock._VOTE, mine, 0, 0, 3000),
            (redlock._WITHDRAW, mine),
        ]:
            redlock._run_script(link, script, path, *values)
            assert before == store.holder(link, path)
        store.close(link)
        assert servers[0].client().ttl(f"zkcoord:{path}") > 300


def test_step_that_hangs_delays_and_aborts_no_other(servers, lock, path, monkeypatch):
    client, gate, run, hanging = urls(servers), threading.Event(), redlock._run_script, []

    def hang(link, script, name, *values):
        if name.endswith("/slow") and script is redlock._VOTE:
            hanging.append(link)
            gate.wait(PATIENCE_S)
        return run(link, script, name, *values)

    monkeypatch.setattr(redlock, "_run_script", hang)
    with lock(client=client) as grant:
        try:
            with pytest.raises(ConnectionLostError):
                RedisLock(f"{path}/slow", client=client).acquire(timeout=0.5)
            wait_until(lambda: len(hanging) >= 3)
            renew(grant)
            assert RedisLock(f"{path}/other", client=client).acquire(timeout=PATIENCE_S / 2).release()
        finally:
            gate.set()
    assert RedisLock(f"{path}/slow", client=urls(servers)).acquire(timeout=PATIENCE_S).release()


def test_release_whose_answers_are_lost_has_worked(servers, lock, monkeypatch):
    grant, run, cut = lock().acquire(), redlock._run_script, set()
    until_on_all(servers, grant)

    def lose_first_answer(link, script, *values):
        answer = run(link, script, *values)
        if script is redlock._RELEASE and link.port not in cut:
            cut.add(link.port)
            raise ConnectionResetError("cut")
        return answer

    monkeypatch.setattr(redlock, "_run_script", lose_first_answer)
    assert grant.release()


def test_each_server_has_eight_connections_at_most(servers, lock, path):
    client, most = urls(servers), 0

    def turns(number):
        mine = RedisLock(f"{path}/{number % 24}", client=client, lease=30, timeout=PATIENCE_S)
        return all(mine.acquire().release() for _ in range(5))

    threads = [in_thread(turns, number) for number in range(48)]
    with servers[0].client() as admin:
        while not all(thread.done() for thread in threads):
            most = max(most, sum(client[0].endswith(f"={one['name']}") for one in admin.client_list()))
    assert all(thread.result() for thread in threads)
    assert 1 < most <= 8


def test_order_of_the_list_does_not_matter_also_for_asyncio(servers, path):
    async def main(client):
        async with (
            AsyncRedisLock(path, client=client) as outer,
            AsyncRedisLock(path, client=client[::-1]) as inner,
        ):
            assert outer.token == inner.token

    asyncio.run(main(tuple(urls(servers))))


@pytest.mark.parametrize(
    ("ports", "problem"),
    [((), "at least 3"), ((1,), "without a list"), ((1, 2), "at least 3"), ((1, 2, 1), "twice")],
)
def test_list_that_survives_no_failure_is_refused(ports, problem):
    with pytest.raises(ConfigError, match=problem):
        RedisLock("/a", client=[f"redis://127.0.0.1:{port}" for port in ports])


def test_wrong_password_for_one_server_is_told(servers, lock, monkeypatch):
    monkeypatch.setattr("zkcoord._stores.redis.majority._GRACE_S", PATIENCE_S)
    first, *others = urls(servers)
    with pytest.raises(ConfigError, match="rejects this client"):
        lock(client=[first.replace("//", "//nobody:wrong@"), *others]).acquire()


@pytest.mark.parametrize("problem", ["one server twice", "a replica", "a node of a cluster"])
def test_servers_that_depend_on_each_other_are_refused(servers, started, lock, problem, monkeypatch):
    monkeypatch.setattr("zkcoord._stores.redis.majority._GRACE_S", PATIENCE_S)
    third = servers[0]
    if "replica" in problem:
        third = started(Redis, "--replicaof", "127.0.0.1", str(third.port))
    if "cluster" in problem:
        third = started(Redis, "--cluster-enabled", "yes", "--cluster-port", str(free_port()))
        third.client().execute_command("CLUSTER", "ADDSLOTS", *range(16384))
    with pytest.raises(ConfigError, match=f"client lists {problem}"):
        lock(client=urls([*servers[:2], third])).acquire()

"""On ZooKeeper, an observer reads and watches only the leader, and still misses no change."""

from queue import SimpleQueue

import pytest
from kazoo.security import make_digest_acl

from tests.support.faults.proxy import Op
from tests.support.faults.sessions import add_member, end_session
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from tests.tools.bench.fleets import observer
from tests.tools.bench.trips import traffic
from zkcoord import AcquireTimeoutError, QueueConflictError
from zkcoord._stores.zookeeper.znodes import follow as _follow
from zkcoord._stores.zookeeper.znodes import follow_async as _follow_async
from zkcoord.recipes import LeaderElection

pytestmark = pytest.mark.servers("embedded", "real")

#: How each library names its members.
PREFIXES = {
    "curator": "_c_00000000-0000-4000-8000-000000000000-lock-",
    "curator-latch": "_c_00000000-0000-4000-8000-000000000000-latch-",
    "kazoo": f"{0:032x}__lock__",
}


@pytest.fixture
def observe(election_front, make_coordinator, proxy, path, monkeypatch):
    """``observe(client)`` starts an observer, and returns its queue of leaders. It stops before the clients."""
    for module in _follow, _follow_async:  # the periodic read must not hide a missing watch
        monkeypatch.setattr(module, "_REREAD_INTERVAL_S", 10 * PATIENCE_S)
    running = []

    def start(client, **options):
        client.connect(timeout=PATIENCE_S)  # else it would read the leader before it sets its watches
        election, seen = LeaderElection(path, client=client, **options), SimpleQueue()
        running.append((election, in_thread(lambda: [seen.put(one) for one in election.observe()])))
        return seen

    yield start
    for election, observing in running:
        election.stop()
        observing.result(PATIENCE_S)


def next_name(seen):
    leader = seen.get(timeout=PATIENCE_S)
    return leader and leader.name


def line_up(zk, path, count):
    return [add_member(zk, path, f"host-{number}".encode()) for number in range(count)]


@pytest.mark.slow
def test_requests_do_not_depend_on_the_standbys(hosts):
    few, many = (
        {step: cost[1] for step, cost in traffic(observer, hosts, size, 0).items()} for size in (3, 120)
    )

    assert few == many
    assert 0 == many["a standby comes or goes"]


def test_standbys_fire_no_watch(observe, make_coordinator, proxy, zk, path):
    members = line_up(zk, path, 3)
    seen = observe(client := make_coordinator(proxy.hosts))
    assert "host-0" == next_name(seen)

    add_member(zk, path)
    zk.set(members[1], b"other")
    zk.delete(members[2])

    client.client.exists(path)  # a notification would arrive before this answer
    assert 0 == proxy.notifications


@pytest.mark.slow
@pytest.mark.parametrize("dialect", PREFIXES)
def test_it_follows_each_library_through_an_expired_session(observe, coordinator, hosts, zk, path, dialect):
    def join(name):
        return zk.create(f"{path}/{PREFIXES[dialect]}", name.encode(), sequence=True, makepath=True)

    seen = observe(coordinator, dialect=dialect)
    assert next_name(seen) is None
    a, b, c = map(join, "abc")
    assert "a" == next_name(seen)
    end_session(coordinator.client, hosts)
    zk.delete(a)
    wait_until(lambda: "b" == next_name(seen))
    zk.delete(b)
    assert "c" == next_name(seen)
    zk.delete(c)
    assert next_name(seen) is None
    join("d")
    assert "d" == next_name(seen)


@pytest.mark.timing
def test_watch_survives_others_of_the_same_client(observe, coordinator, zk, path):
    members, seen = line_up(zk, path, 2), observe(coordinator)
    zk.delete(members[1])
    assert "host-0" == next_name(seen)
    other = LeaderElection(path, client=coordinator)
    leaders = other.observe()
    next(leaders)
    leaders.close()
    with pytest.raises(AcquireTimeoutError), other.lead(timeout=ANSWER_S):
        pass

    zk.delete(members[0])

    assert next_name(seen) is None


def test_leader_with_secret_data_is_followed(observe, coordinator, zk, path):
    secret, _ = line_up(zk, path, 2)
    zk.set_acls(secret, [make_digest_acl("some", "body", all=True)])
    seen = observe(coordinator)
    assert secret.endswith(seen.get(timeout=PATIENCE_S).member.name)

    zk.delete(secret)

    assert "host-1" == next_name(seen)


@pytest.mark.parametrize("leaving", [1, 8])
@pytest.mark.parametrize("read", [0, 1], ids=["to watch", "to name"])
def test_leaders_that_leave_after_the_listing_are_skipped(
    observe, make_coordinator, proxy, zk, path, read, leaving
):
    members = line_up(zk, path, 10)
    with proxy.hold(Op.GET_DATA, skip=read, path=members[0]) as held:
        seen = observe(make_coordinator(proxy.hosts))
        assert held.wait()
        for member in members[:leaving]:
            zk.delete(member)

    assert f"host-{leaving}" == next_name(seen)
    zk.delete(members[leaving])
    assert f"host-{leaving + 1}" == next_name(seen)


def test_end_of_a_term_that_only_one_read_has_seen_is_reported(make_coordinator, proxy, zk, path):
    zk.ensure_path(path)
    client = make_coordinator(proxy.hosts)
    client.connect(timeout=PATIENCE_S)
    leaders = LeaderElection(path, client=client).observe()
    with proxy.hold(Op.GET_DATA, skip=1, path=path) as held:  # the watches are set on an empty queue
        first = in_thread(next, leaders)
        assert held.wait()
        (member,) = line_up(zk, path, 1)
    assert "host-0" == first.result(PATIENCE_S).name

    zk.delete(member)

    assert in_thread(next, leaders).result(PATIENCE_S) is None
    leaders.close()


def test_standby_of_another_library_is_a_conflict(election_front, coordinator, zk, path):
    line_up(zk, path, 1)
    zk.create(f"{path}/{PREFIXES['curator-latch']}", sequence=True)

    with pytest.raises(QueueConflictError):
        LeaderElection(path, client=coordinator).leader()


def test_a_standby_with_the_name_of_the_former_leader_is_not_taken_for_it(coordinator, zk, path, monkeypatch):
    monkeypatch.setattr(_follow, "_REREAD_INTERVAL_S", 10 * PATIENCE_S)
    first, second = (f"{path}/{PREFIXES['kazoo']}{number:010d}" for number in range(2))
    zk.create(second, b"b", ephemeral=True, makepath=True)
    coordinator.connect(PATIENCE_S)
    election = LeaderElection(path, client=coordinator, dialect="kazoo")
    leaders = election.observe()
    assert "b" == next(leaders).name
    zk.delete(path, recursive=True)
    zk.create(first, b"a", ephemeral=True, makepath=True)
    zk.create(second, b"b", ephemeral=True)
    assert "a" == next(leaders).name
    zk.delete(first)

    assert "b" == in_thread(next, leaders).result(PATIENCE_S).name
    election.stop()

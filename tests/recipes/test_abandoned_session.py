"""
Every recipe with ephemeral znodes, after an outage in which the client gives up its session and the servers keep it.

That is what a lost quorum does. The old session's znodes must not count, unless they stand for work that may still run.
"""

import json
import math
from contextlib import contextmanager, suppress
from functools import partial

import pytest
from kazoo.security import make_acl

from tests.support.faults.proxy import FaultProxy, Op
from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.recipe_helpers import in_tasks, on_threads
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireTimeoutError, Coordinator, GrantLostError, ZkCoordError
from zkcoord.recipes import (
    DoubleBarrier,
    Group,
    LeaderElection,
    Partitioner,
    ServiceInstance,
    ServiceRegistry,
    WorkerId,
    WorkQueue,
)
from zkcoord.server import EmbeddedServer
from zkcoord.znodes import Kept

#: The old session does not expire by itself while a test waits.
SESSION_S = 20 * PATIENCE_S


class Scene:
    def __init__(self, server, proxy, client, other, make):
        self.server, self.proxy, self.client, self.other = server, proxy, client, other
        self.make = lambda kind, *arguments, **options: make(kind, *arguments, client=client, **options)
        self.zk = other.connect(PATIENCE_S)
        client.connect(PATIENCE_S)
        self.old_session = client.session_id

    @contextmanager
    def outage(self):
        self.proxy.cut()
        wait_until(lambda: not self.client.client.connected)
        yield
        self.client.admission._unserved_since = -math.inf
        wait_until(lambda: self.client.session_id is None)
        self.proxy.restore()
        self.client.connect(PATIENCE_S)
        assert self.old_session in self.server.sessions()

    def expire(self):
        assert self.server.expire(self.old_session)

    def owners(self, path):
        """Return the session of each child."""
        names = self.zk.get_children(path) if self.zk.exists(path) else []
        return [stat.ephemeralOwner for name in names if (stat := self.zk.exists(f"{path}/{name}"))]

    def wait_renewed(self, path):
        wait_until(lambda: [self.client.session_id] == self.owners(path))

    def at_barrier(self):
        """Return the members of the barrier's round, and whether it has begun."""
        state = json.loads(self.zk.get("/barrier")[0]) if self.owners("/barrier") else {}
        return state.get("members", []), state.get("inside", False)


@pytest.fixture(params=["threads", "asyncio"])
def scene(request):
    with (
        EmbeddedServer(max_session_timeout=SESSION_S) as server,
        FaultProxy("127.0.0.1", server.port) as proxy,
        Tasks() as tasks,
        Coordinator(proxy.hosts, session_timeout=SESSION_S, release_timeout=0.1) as client,
        Coordinator(server.hosts) as other,
    ):
        yield Scene(
            server, proxy, client, other, on_threads if request.param == "threads" else in_tasks(tasks)
        )


def a_failed_entry_is_not_counted(scene):
    """The retry, on a new object, is faster than the background: the znode of the failed entry cannot be deleted."""
    first = in_thread(partial(scene.make(DoubleBarrier, "/barrier", 2).enter, timeout=3))
    wait_until(lambda: scene.at_barrier()[0])
    [failed], _ = scene.at_barrier()
    acls, _ = scene.zk.get_acls("/barrier")
    scene.zk.set_acls(
        "/barrier", [make_acl("world", "anyone", read=True, write=True, create=True, admin=True)]
    )
    with scene.outage(), pytest.raises(ZkCoordError):
        first.result(PATIENCE_S)

    retry = in_thread(partial(scene.make(DoubleBarrier, "/barrier", 2).enter, timeout=PATIENCE_S))
    wait_until(lambda: [failed] != scene.at_barrier()[0])
    members, has_begun = scene.at_barrier()
    assert (1, False) == (len(members), has_begun)

    scene.zk.set_acls("/barrier", acls)
    scene.wait_renewed("/barrier")
    DoubleBarrier("/barrier", 2, client=scene.other).enter(timeout=PATIENCE_S)
    retry.result(PATIENCE_S)


def a_member_that_keeps_waiting_outlives_its_old_session(scene):
    member, second = (
        scene.make(DoubleBarrier, "/barrier", 2),
        DoubleBarrier("/barrier", 2, client=scene.other),
    )
    entering = in_thread(partial(member.enter, timeout=PATIENCE_S))
    wait_until(lambda: scene.at_barrier()[0])
    with scene.outage():
        pass
    scene.wait_renewed("/barrier")
    second.enter(timeout=PATIENCE_S)
    entering.result(PATIENCE_S)
    scene.expire()

    leaving = in_thread(partial(second.leave, timeout=PATIENCE_S))
    member.leave(timeout=PATIENCE_S)
    leaving.result(PATIENCE_S)


def a_group_member_is_listed_once(scene):
    scene.make(Group, "/group").join()
    with scene.outage():
        pass
    scene.wait_renewed("/group")


def a_group_member_that_has_left_is_not_listed(scene):
    group = scene.make(Group, "/group")
    group.join()
    with scene.outage(), pytest.raises(ZkCoordError):
        group.leave(timeout=0.1)
    wait_until(lambda: not Group("/group", client=scene.other).members())


def a_service_is_listed_once(scene):
    registry = scene.make(ServiceRegistry, "/services")
    registry.register(ServiceInstance("shop"))
    with scene.outage():
        pass
    scene.wait_renewed("/services/shop")


def a_service_that_has_closed_is_not_listed(scene):
    registry = scene.make(ServiceRegistry, "/services")
    registry.register(ServiceInstance("shop"))
    with scene.outage(), suppress(ZkCoordError):
        registry.close(timeout=0.1)
    wait_until(lambda: not scene.owners("/services/shop"))


def a_partitioner_is_listed_once_and_regains_its_shard_after_the_expiry(scene):
    member, tokens = scene.make(Partitioner, "/shards", 1), []
    running = in_thread(member.run, lambda shard: tokens.append(shard.token) or shard.lost.wait())
    try:
        wait_until(lambda: tokens)
        with scene.outage():
            pass
        scene.wait_renewed("/shards/members")
        assert 1 == len(tokens)
        scene.expire()
        wait_until(lambda: tokens[-1] > tokens[0])
    finally:
        member.stop(PATIENCE_S)
    running.result(PATIENCE_S)


def a_claimed_item_is_offered_again_after_the_expiry(scene):
    with WorkQueue("/queue", client=scene.other) as other:
        other.put(b"work")
        queue = WorkQueue("/queue", client=scene.client)
        item = queue.claim(timeout=PATIENCE_S)
        with scene.outage():
            pass
        with pytest.raises(GrantLostError):
            item.ack()
        assert other.try_claim() is None
        scene.expire()
        with other.claim(timeout=PATIENCE_S) as again:
            assert (b"work", 2) == (again.data, again.attempt)
        queue.close()


def a_worker_id_is_free_after_the_expiry(scene):
    worker = scene.make(WorkerId, "/ids", count=2).acquire()
    with scene.outage():
        pass
    assert worker.grant.lost
    ids = WorkerId("/ids", count=2, client=scene.other, timeout=PATIENCE_S)
    with ids as second:
        scene.expire()
        with ids as third:
            assert (1, 0) == (second.number, third.number)


def a_leader_is_succeeded_after_the_expiry(scene):
    other = LeaderElection("/election", client=scene.other)
    with suppress(GrantLostError), LeaderElection("/election", client=scene.client).lead() as term:
        with scene.outage():
            pass
        assert term.lost
    with pytest.raises(AcquireTimeoutError), other.lead(timeout=0):
        pass
    scene.expire()
    with other.lead(timeout=PATIENCE_S) as following:
        assert following.token > term.token


@pytest.mark.parametrize(
    "play",
    [
        pytest.param(a_failed_entry_is_not_counted, marks=pytest.mark.timing),
        a_member_that_keeps_waiting_outlives_its_old_session,
        a_group_member_is_listed_once,
        a_group_member_that_has_left_is_not_listed,
        a_service_is_listed_once,
        a_service_that_has_closed_is_not_listed,
        a_partitioner_is_listed_once_and_regains_its_shard_after_the_expiry,
        a_claimed_item_is_offered_again_after_the_expiry,
        a_worker_id_is_free_after_the_expiry,
        a_leader_is_succeeded_after_the_expiry,
    ],
)
def test_after_a_session_was_given_up(scene, play):
    play(scene)


def test_the_znode_of_a_live_session_is_not_taken_for_one_that_was_given_up(scene):
    """It has the same data as the one whose create got no answer."""
    loser = Kept("/kept", client=scene.client)
    with scene.proxy.hold(Op.MULTI) as create:
        setting = in_thread(partial(loser.set, b"", timeout=PATIENCE_S))
        assert create.wait()
        scene.zk.create("/kept", ephemeral=True)
        loser.delete_later()
        setting.result(PATIENCE_S)
    wait_until(lambda: loser.ended)

    assert scene.zk.exists("/kept")

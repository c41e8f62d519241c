"""In chosen orders of events, a double barrier does not spin, hang, break needlessly or leave znodes behind."""

import asyncio
import math
import time
from contextlib import ExitStack
from functools import partial
from itertools import permutations

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_acl, make_digest_acl

from tests.support.checks.barriers import alive, children, entrants, has_begun, leavers, record
from tests.support.faults.proxy import FaultProxy, Op
from tests.support.faults.trips import READS
from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.recipe_helpers import in_tasks, on_threads
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, Coordinator
from zkcoord.recipes import AsyncDoubleBarrier, BarrierBrokenError, DoubleBarrier, WaitTimeoutError
from zkcoord.recipes._double_barrier.record_protocol import RecordProtocolMember
from zkcoord.recipes._double_barrier.rounds import MAX_PAST_ROUNDS
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.slow

both_protocols = pytest.mark.usefixtures("barrier_protocol")
with_tickets = pytest.mark.usefixtures("barrier_tickets")

PATH = "/barrier"

NO_DELETE = [make_acl("world", "anyone", read=True, write=True, create=True)]

#: Longer than any test, so that neither an expiry nor a periodic read hides a missed event.
NEVER_S = 20 * PATIENCE_S


class EarlierRelease(DoubleBarrier):
    """Uses the roll call at any count, as the releases up to 1.1.0 do."""

    def _protocol_member(self):
        return RecordProtocolMember(self._record, self.count, self._node, self._client)


class Host:
    """A client behind a proxy of its own."""

    def __init__(self, server, make, stack):
        self.server, self.make = server, make
        self.proxy = stack.enter_context(FaultProxy("127.0.0.1", server.port))
        self.client = stack.enter_context(
            Coordinator(self.proxy.hosts, session_timeout=NEVER_S, acl=OPEN_ACL_UNSAFE)
        )
        self.client.connect(PATIENCE_S)

    def members(self, how_many, count=3):
        return [self.make(DoubleBarrier, PATH, count, client=self.client) for _ in range(how_many)]

    def reads(self):
        return sum(self.proxy.requests[one] for one in READS)

    def wait_quiet(self):
        def is_quiet():
            before = self.reads()
            time.sleep(0.05)
            return before == self.reads()

        wait_until(is_quiet)

    def abandon_session(self):
        """Let the client give up its session, which the server keeps. Return its id. The host stays cut off."""
        session = self.client.session_id
        self.cut()
        self.client.admission._unserved_since = -math.inf
        wait_until(lambda: self.client.session_id is None)
        return session

    def cut(self):
        self.proxy.cut()
        wait_until(lambda: not self.client.client.connected)


def recheck_after(seconds, monkeypatch):
    for module in ("node_protocol", "node_protocol_async"):
        monkeypatch.setattr(f"zkcoord.recipes._double_barrier.{module}.RECHECK_S", seconds)


@pytest.fixture(params=["threads", "asyncio"])
def new_host(request, monkeypatch):
    recheck_after(NEVER_S, monkeypatch)
    for module in ("member", "record_protocol", "node_protocol"):
        for twin in (module, f"{module}_async"):
            monkeypatch.setattr(f"zkcoord.recipes._double_barrier.{twin}.GIVE_UP_TIMEOUT_S", PATIENCE_S)
    with EmbeddedServer(max_session_timeout=NEVER_S) as server, Tasks() as tasks, ExitStack() as stack:
        yield partial(Host, server, on_threads if request.param == "threads" else in_tasks(tasks), stack)


@pytest.fixture
def here(new_host):
    return new_host()


@pytest.fixture
def far(new_host):
    return new_host()


@pytest.fixture
def zk(new_host):
    return new_host().client.client


def start(method, members, **arguments):
    return [in_thread(partial(getattr(member, method), **arguments)) for member in members]


def finish(calls):
    for call in calls:
        call.result(PATIENCE_S)


def errors(calls):
    return {type(call.exception(PATIENCE_S)) for call in calls}


def entered(members):
    finish(start("enter", members))
    return members


def waiting(method, members, zk, **arguments):
    """Start the calls, and return them once the barrier shows them all."""
    asked = partial(entrants if method == "enter" else leavers, zk, PATH)
    calls = start(method, members, **arguments)
    wait_until(lambda: {member._me for member in members} <= asked())
    return calls


@pytest.mark.parametrize(("count", "tickets"), [(30, 0), (31, 1)])
def test_tickets_are_used_above_30_members(here, zk, count, tickets):
    waiting("enter", here.members(1, count), zk)

    assert (tickets, 1 - tickets) == (len(children(zk, PATH, "e-")), len(record(zk, PATH)["members"]))


@pytest.mark.parametrize("at_once", [1, 39])
def test_a_crowd_on_one_client_is_no_herd_and_leaves_nothing(here, zk, at_once):
    *members, last = here.members(40, count=40)
    kazoo = here.client.client
    listeners = len(kazoo.state_listeners)

    for method in ("enter", "leave"):
        calls = []
        for at in range(0, len(members), at_once):
            calls += waiting(method, members[at : at + at_once], zk)
        assert not any(call.done() for call in calls)
        finish(calls + start(method, [last]))

    assert here.proxy.requests.total() / 40 <= 75
    assert ([], listeners) == (zk.get_children(PATH), len(kazoo.state_listeners))
    wait_until(lambda: "zk_watch_count\t0\n" in zk.command(b"mntr"))


# A roll call can see its child go before the record, and then raises `QueueConflictError` for a deleted barrier.
@pytest.mark.parametrize(
    ("barrier_protocol", "is_all"),
    [("roll-call", False), ("tickets", False), ("tickets", True)],
    indirect=["barrier_protocol"],
)
def test_a_waiter_joins_again_after_a_deletion(barrier_protocol, here, zk, is_all):
    calls = waiting("enter", here.members(1), zk)
    here.wait_quiet()

    writes = zk.transaction()
    for name in zk.get_children(PATH):
        if is_all or name.startswith("m-"):
            writes.delete(f"{PATH}/{name}")
    if is_all:
        writes.delete(PATH)
    assert {True} == {*writes.commit()}

    wait_until(lambda: alive(zk, PATH))
    here.wait_quiet()
    finish(calls + start("enter", here.members(2)))


@both_protocols
def test_a_waiter_whose_round_is_forgotten_joins_a_new_one(here, far, zk):
    calls = waiting("enter", far.members(1), zk)
    far.cut()
    assert {BarrierBrokenError} == errors(start("leave", entered(here.members(2)), timeout=0.01))
    for _ in range(MAX_PAST_ROUNDS):
        finish(start("leave", entered(here.members(3))))

    far.proxy.restore()

    wait_until(lambda: entrants(zk, PATH))
    far.wait_quiet()
    finish(calls + start("enter", here.members(2)))


@both_protocols
def test_a_round_that_begins_during_an_outage_outlives_the_abandoned_session(here, far, zk):
    late = far.members(1)
    calls = waiting("enter", late, zk)
    session = far.abandon_session()
    others = entered(here.members(2))
    far.proxy.restore()
    finish(calls)

    assert far.server.expire(session)

    finish(waiting("leave", others, zk) + start("leave", late))


@with_tickets
def test_a_ticket_that_expires_with_an_abandoned_session_is_created_again(here, far, zk):
    (late,) = far.members(1)
    calls = waiting("enter", [late], zk)
    session = far.abandon_session()
    far.proxy.restore()
    wait_until(lambda: session != zk.exists(late._node).ephemeralOwner)
    far.wait_quiet()

    assert far.server.expire(session)

    finish(calls + start("enter", here.members(2)))


@with_tickets
def test_the_ticket_of_a_failed_entry_is_not_counted_before_it_is_deleted(here, far, zk):
    waiting("enter", here.members(1), zk)
    (failed,) = far.members(1)
    waiting("enter", [failed], zk)
    far.cut()
    failed._give_up()  # as an interrupt would

    calls = waiting("enter", here.members(1), zk)

    assert not calls[0].done()
    assert not has_begun(zk, PATH)


@with_tickets
@pytest.mark.parametrize("method", ["enter", "leave"])
def test_a_round_goes_on_if_the_permission_to_delete_is_taken_away(here, zk, method):
    members = here.members(3) if method == "enter" else entered(here.members(3))
    calls = waiting(method, members[:2], zk)
    zk.set_acls(PATH, NO_DELETE)

    finish(calls + start(method, members[2:]))


def test_31_members_need_no_permission_to_delete(here, zk):
    zk.create(PATH, acl=NO_DELETE)

    finish(start("leave", entered(here.members(31, count=31))))


@pytest.mark.timing
@with_tickets
def test_a_member_that_can_no_longer_delete_its_ticket_says_so(here, zk):
    finish(start("leave", entered(here.members(3))))
    with here.proxy.hold(Op.DELETE) as withdrawal:
        calls = start("enter", here.members(1), timeout=ANSWER_S)
        assert withdrawal.wait()
        zk.set_acls(PATH, NO_DELETE)

    with pytest.raises(ConfigError, match="DELETE"):
        finish(calls)


def let_only(host, zk):
    """Give no other host the permission DELETE."""
    host.client.client.add_auth("digest", "tidy:example")
    finish(start("leave", entered(host.members(3))))
    zk.set_acls(PATH, [*NO_DELETE, make_digest_acl("tidy", "example", all=True)])


@with_tickets
def test_a_member_without_the_permission_to_delete_counts_the_ticket_of_a_dead_one(here, far, zk):
    let_only(far, zk)
    mortal, *others = entered(far.members(1) + here.members(2))
    waiting("leave", [mortal], zk)
    far.client.close()

    finish(waiting("leave", others[:1], zk) + start("leave", others[1:]))


@with_tickets
def test_a_member_without_the_permission_to_delete_finds_a_ticket_that_is_newer_than_its_listing(
    here, far, zk
):
    let_only(far, zk)
    mortal, slow, last = entered(far.members(1) + here.members(2))
    with here.proxy.hold(Op.GET_DATA, path=mortal._node) as read:
        calls = start("leave", [slow])
        assert read.wait()
        waiting("leave", [mortal], zk)
        far.client.close()

    wait_until(lambda: calls[0].done() or slow._me in leavers(zk, PATH))
    finish(calls + start("leave", [last]))


@with_tickets
def test_a_member_without_the_permission_to_delete_waits_for_nobody_whom_it_cannot_watch(here, far, zk):
    let_only(far, zk)
    hidden, _, leaver = entered(far.members(2) + here.members(1))
    zk.set_acls(hidden._node, [make_digest_acl("tidy", "example", all=True)])

    assert {BarrierBrokenError} == errors(start("leave", [leaver]))


@with_tickets
def test_a_member_without_the_permission_to_delete_blames_nobody_with_a_ticket(here, far, zk):
    let_only(far, zk)
    early, late, hasty = entered(far.members(2) + here.members(1))

    calls = waiting("leave", [early], zk) + start("leave", [hasty], timeout=0.01)

    assert {(late._me,)} == {call.exception(PATIENCE_S).missing for call in calls}


@with_tickets
def test_members_with_and_without_the_permission_to_delete_share_rounds(here, far, zk):
    let_only(here, zk)
    for members in permutations([*here.members(2), *far.members(1)]):
        for method in ("enter", "leave"):
            calls = [call for member in members[:2] for call in waiting(method, [member], zk)]
            finish(calls + start(method, members[2:]))


@pytest.mark.timing
@with_tickets
def test_a_member_that_withdraws_just_before_the_round_begins_is_not_counted(here, far, zk):
    hasty = waiting("enter", here.members(1, count=2), zk, timeout=ANSWER_S)
    with far.proxy.hold(Op.MULTI, path=PATH) as write:
        calls = start("enter", far.members(1, count=2))
        assert write.wait()
        assert {WaitTimeoutError} == errors(hasty)

    wait_until(lambda: entrants(zk, PATH))
    assert not has_begun(zk, PATH)
    finish(calls + start("enter", here.members(1, count=2)))


@pytest.mark.timing
@with_tickets
def test_a_member_that_withdraws_just_after_the_round_has_begun_is_inside(here, far, zk):
    with far.proxy.hold(Op.DELETE) as withdrawal:
        calls = waiting("enter", far.members(1), zk, timeout=ANSWER_S)
        assert withdrawal.wait()
        entered(here.members(2))

    finish(calls)


@both_protocols
def test_surplus_members_pass_in_the_following_rounds(here, zk):
    def take_part(member):
        with member.inside():
            return member._round

    calls = [in_thread(take_part, member) for member in here.members(9)]

    assert [1, 1, 1, 2, 2, 2, 3, 3, 3] == sorted(call.result(PATIENCE_S) for call in calls)
    assert [] == zk.get_children(PATH)


@with_tickets
def test_a_slow_spare_needs_no_request_between_two_rounds(here, far, zk):
    members = entered(here.members(3))
    calls = waiting("enter", far.members(1), zk)
    far.cut()
    finish(start("leave", members))

    entered(members[:2])

    far.proxy.restore()
    finish(calls)


@both_protocols
def test_surplus_members_end_a_round_whose_members_all_die(here, far, zk):
    waiting("leave", entered(far.members(3))[:1], zk)
    members = here.members(3)
    calls = start("enter", members)
    wait_until(lambda: 6 == len(alive(zk, PATH)))
    here.wait_quiet()

    far.cut()
    assert far.server.expire(far.client.session_id)

    finish(calls)
    finish(start("leave", members))
    assert [] == zk.get_children(PATH)


@both_protocols
def test_a_member_that_dies_while_it_waits_to_leave_breaks_nothing(here, far, zk):
    *first, last = entered(far.members(1) + here.members(2))
    _, survivor = waiting("leave", first, zk)

    far.client.close()

    wait_until(lambda: 2 == len(alive(zk, PATH)))
    finish([survivor, *start("leave", [last])])
    assert [] == zk.get_children(PATH)


@with_tickets
@pytest.mark.parametrize("by", ["expiry", "recheck"])
def test_a_death_is_noticed_although_the_first_leaver_is_cut_off(new_host, zk, monkeypatch, by):
    if by == "recheck":
        recheck_after(0.3, monkeypatch)
    host_of = {host.members(1)[0]: host for host in [new_host() for _ in range(3)]}
    first, second, mortal = sorted(entered([*host_of]), key=lambda member: member._me)
    waiting("leave", [first], zk)
    (call,) = waiting("leave", [second], zk)
    host_of[second].wait_quiet()
    session = host_of[first].client.session_id
    host_of[first].cut()

    host_of[mortal].client.close()
    if by == "expiry":
        assert host_of[first].server.expire(session)

    assert (mortal._me,) == call.exception(PATIENCE_S).missing


@both_protocols
def test_a_death_is_noticed_by_all_that_wait_to_leave(here, far, zk):
    *members, mortal = entered(here.members(2) + far.members(1))
    calls = waiting("leave", members, zk)
    here.wait_quiet()

    far.client.close()

    assert {(mortal._me,)} == {call.exception(PATIENCE_S).missing for call in calls}


@pytest.mark.timing
@both_protocols
@pytest.mark.parametrize("kind", [DoubleBarrier, EarlierRelease])
def test_the_last_member_passes_with_a_timeout_of_0(here, zk, kind):
    members, last = here.members(2), kind(PATH, 3, client=here.client)

    for method in ("enter", "leave"):
        finish(waiting(method, members, zk) + start(method, [last], timeout=0))


@pytest.mark.timing
@both_protocols
def test_members_that_all_time_out_leave_nothing(here, zk):
    assert {WaitTimeoutError} == errors(start("enter", here.members(2), timeout=ANSWER_S))
    assert [] == zk.get_children(PATH)

    *members, late = entered(here.members(3))
    assert {BarrierBrokenError} == errors(start("leave", members, timeout=0.2))
    assert {BarrierBrokenError} == errors(start("leave", [late]))
    assert [] == zk.get_children(PATH)


@with_tickets
@pytest.mark.parametrize("position", range(3))
def test_a_member_of_an_earlier_release_takes_part(here, zk, position):
    members = here.members(2)
    members.insert(position, EarlierRelease(PATH, 3, client=here.client))

    for method in ("enter", "leave"):
        calls = waiting(method, members[:1], zk) + waiting(method, members[1:2], zk)
        finish(calls + start(method, members[2:]))

    assert [] == zk.get_children(PATH)


@with_tickets
def test_a_round_that_an_earlier_release_breaks_leaves_no_ticket(here, zk):
    early, late, old = entered([*here.members(2), EarlierRelease(PATH, 3, client=here.client)])

    assert {BarrierBrokenError} == errors(waiting("leave", [early], zk) + start("leave", [old], timeout=0.01))

    assert {BarrierBrokenError} == errors(start("leave", [late]))
    assert [] == zk.get_children(PATH)


@with_tickets
def test_a_round_that_an_earlier_release_breaks_needlessly_has_one_outcome(here, far, zk):
    mortal, new, old = entered(
        [*far.members(1), *here.members(1), EarlierRelease(PATH, 3, client=here.client)]
    )
    _, survivor = waiting("leave", [mortal, new], zk)
    far.client.close()
    wait_until(lambda: 2 == len(alive(zk, PATH)))

    assert {BarrierBrokenError} == errors([survivor, *start("leave", [old])])

    finish(start("leave", entered(here.members(3))))  # the next round deletes the dead member's ticket
    assert [] == zk.get_children(PATH)


@both_protocols
def test_cancelled_leavers_leave_no_znodes_and_still_count(here, zk):
    async def main():
        last, *others = members = [AsyncDoubleBarrier(PATH, 3, client=here.client) for _ in range(3)]
        await asyncio.gather(*(one.enter(timeout=PATIENCE_S) for one in members))
        leaving = [asyncio.create_task(one.leave()) for one in others]
        await asyncio.to_thread(wait_until, lambda: 2 == len(leavers(zk, PATH)))

        for task in leaving:
            task.cancel()

        await asyncio.to_thread(wait_until, lambda: 1 == len(zk.get_children(PATH)))
        await last.leave(timeout=PATIENCE_S)

    asyncio.run(main())
    assert [] == zk.get_children(PATH)

"""What wakes a waiter of a semaphore with three permits."""

import pytest

from zkcoord._core import messages as m
from zkcoord._core.names import semaphore_rule
from zkcoord._stores.zookeeper.rules.contender import Contender
from zkcoord._stores.zookeeper.rules.semaphore_watches import find_grantable_waiters, must_notify_successor

PREFIX = "_c_u-permit-"


def name(number):
    return f"{PREFIX}{number:010}"


def listed(ahead, limit=3, is_watched=False):
    return m.ChildrenListed(PREFIX, 0, [name(number) for number in range(20 - ahead, 22)], limit, is_watched)


def waiter(ahead, limit=3):
    it = Contender([("/s", semaphore_rule(1, None))], lambda: "u")
    it.handle(m.Start(7))
    it.handle(m.Created(PREFIX, (m.MemberNode("/s", name(20), 50, 7),)))
    return it, it.handle(listed(ahead, limit))


def test_the_way_from_the_back_to_the_grant():
    it, commands = waiter(13)

    assert [m.Watch(0, name(19)), m.Watch(0, ""), m.TrackStalledWaiter(name(20), 3)] == commands
    assert [] == it.handle(m.ChildrenChanged())
    assert [m.ListAgain(PREFIX, False)] == it.handle(m.PermitsAvailable())
    assert [m.TrackStalledWaiter(name(20), 3)] == it.handle(listed(5))
    assert [m.ListAgain(PREFIX, True)] == it.handle(m.WatchFired(0, name(19), False))
    assert [] == it.handle(listed(3, is_watched=True))
    assert [] == it.handle(m.PermitsAvailable())
    assert [m.ListAgain(PREFIX, True)] == it.handle(m.ChildrenChanged())
    assert [m.NotifySuccessor(name(20)), m.Unwatch(0, ""), m.ConfirmDeadline(PREFIX)] == it.handle(
        listed(2, is_watched=True)
    )


def test_the_first_waiter_rests_only_on_a_list_whose_watch_stands():
    it, commands = waiter(3)

    assert m.ListAgain(PREFIX, True) == commands[-1]
    assert [m.ListAgain(PREFIX, True)] == it.handle(listed(3))
    assert [] == it.handle(m.ChildrenChanged())
    assert [m.ListAgain(PREFIX, True)] == it.handle(listed(3, is_watched=True))
    assert [] == it.handle(listed(3, is_watched=True))
    assert [] == it.handle(m.WatchReply(0, name(19), True, will_not_notify=True))
    assert m.ListChildren(PREFIX, 0) == it.handle(m.Connected(7))[-1]


def test_behind_a_silent_waiter_all_members_in_the_way_are_watched():
    it, _ = waiter(5)

    assert [m.ListAgain(PREFIX, True)] == it.handle(m.WatchReply(0, name(19), True, will_not_notify=True))
    assert [m.Watch(0, name(18)), m.Watch(0, name(17))] == it.handle(listed(5, is_watched=True))


@pytest.mark.parametrize(
    ("ahead", "is_deleted", "is_watched"), [(19, True, True), (20, True, False), (20, False, True)]
)
def test_far_from_the_front_only_a_grant_ahead_is_worth_a_watch(ahead, is_deleted, is_watched):
    it, _ = waiter(ahead)

    assert [m.ListAgain(PREFIX, is_watched)] == it.handle(m.WatchFired(0, name(19), is_deleted))
    assert (not is_watched) == (m.ListAgain(PREFIX, True) in it.handle(listed(3, is_watched=is_watched)))


def test_after_a_shrink_no_holder_is_expected_to_tell():
    it, _ = waiter(5, limit=5)

    assert [m.Watch(0, name(18)), m.Watch(0, name(17))] == it.handle(listed(5))


@pytest.mark.parametrize(
    ("me", "limit", "has_waited", "tells"),
    [(1, 3, False, True), (2, 3, True, False), (1, 2, True, False), (1, 9, False, False), (1, 9, True, True)],
)
def test_only_a_member_that_may_be_watched_tells(me, limit, has_waited, tells):
    assert tells == must_notify_successor([name(0), name(1), name(2)], name(me), limit, has_waited)


@pytest.mark.parametrize(
    ("mine", "granted", "needed"), [([9], [], 7), ([3, 9], [], 1), ([1, 2, 9], [1, 2], 0), ([10], [], 0)]
)
def test_a_lookout_waits_for_as_many_deletes_as_its_first_waiter_needs(mine, granted, needed):
    children = [name(number) for number in reversed(range(10))]

    assert ([*map(name, granted)], needed) == find_grantable_waiters(children, {*map(name, mine)}, 3)


def test_a_lookout_expects_the_heaviest_members_to_go():
    children = ["_c_u-permit5-0000000000", name(1), name(2), name(3), name(4)]

    assert ([], 1) == find_grantable_waiters(children, {name(4)}, 5)

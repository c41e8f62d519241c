"""The state machine of one acquire, for kinds that share: paired nodes (downgrade, upgrade) and permits."""

from itertools import count

import pytest

from zkcoord._core.messages import (
    Abandon,
    Acquired,
    BadLimit,
    Busy,
    ChildrenListed,
    ConfirmDeadline,
    Conflicted,
    Connected,
    Create,
    Created,
    DeadlineConfirmed,
    Finish,
    ListChildren,
    MakeParents,
    MemberNode,
    OwnMemberGone,
    OwnStatRead,
    PairedNodeGone,
    ParentMissing,
    ParentsMade,
    ReadOwnStat,
    RecordLimit,
    Start,
    Stop,
    Stopped,
    SyncWithLeader,
    TriggerWatches,
    Unwatch,
    Watch,
    WatchFired,
    WatchReply,
    Withdraw,
    Withdrawn,
)
from zkcoord._core.names import READ, WRITE, semaphore_rule
from zkcoord._stores.zookeeper.rules.contender import Contender
from zkcoord._stores.zookeeper.rules.queue import member_prefix

WRITER = MemberNode("/a", "_c_u0-__WRIT__0000000005", czxid=50, session=7)
READER = MemberNode("/a", "_c_u0-__READ__0000000005", czxid=50, session=7)
R1, R2 = (f"_c_u{i}-__READ__" for i in (1, 2))
W1, W2 = (f"_c_u{i}-__WRIT__" for i in (1, 2))


def uuids():
    numbers = count(1)
    return lambda: f"u{next(numbers)}"


def other(marker, number):
    return f"_c_o-{marker}{number:010}"


# --- downgrade: a read member beside the write member, with its number


def downgrade():
    return Contender([("/a", READ["curator"])], uuids(), paired_node=WRITER, is_paired_read=True)


BESIDE = MemberNode("/a", f"{R1}0000000005", czxid=60, session=7)


def beside():
    it = downgrade()
    it.handle(Start(7))
    it.handle(Created(R1, (BESIDE,)))
    return it


def test_a_downgrade_takes_the_writers_number_and_token():
    it = downgrade()

    assert [Create(R1, "0000000005"), ListChildren(R1, 0)] == it.handle(Start(7))
    assert [] == it.handle(Created(R1, (BESIDE,)))
    children = [WRITER.name, BESIDE.name, other("__WRIT__", 6), other("__WRIT__", 3)]
    assert [ConfirmDeadline(R1)] == it.handle(ChildrenListed(R1, 0, children))
    assert [Finish(Acquired((BESIDE,), 0, 50))] == it.handle(DeadlineConfirmed(R1))


def test_a_downgrade_whose_writer_is_gone_ends():
    children = [BESIDE.name, other("__WRIT__", 6)]

    assert [Abandon(0, R1, BESIDE), Finish(PairedNodeGone())] == beside().handle(
        ChildrenListed(R1, 0, children)
    )


def test_a_downgrade_whose_own_member_is_gone_is_tried_again_beside_the_writer():
    again = [Abandon(0, R1, BESIDE), Create(R2, "0000000005"), ListChildren(R2, 0)]

    assert again == beside().handle(ChildrenListed(R1, 0, [WRITER.name]))
    assert again == beside().handle(OwnMemberGone(BESIDE.name))


@pytest.mark.parametrize(("children", "is_there"), [([WRITER.name], True), ([other("__WRIT__", 6)], False)])
def test_a_downgrade_that_was_lost_with_the_connection_is_tried_again(children, is_there):
    it = downgrade()
    it.handle(Start(7))

    assert [SyncWithLeader(), ListChildren(R1, 0)] == it.handle(Connected(7))
    assert [Abandon(0, R1, None), Create(R2, "0000000005"), ListChildren(R2, 0)] == it.handle(
        ChildrenListed(R1, 0, children)
    )
    again = MemberNode("/a", f"{R2}0000000005", czxid=70, session=7)
    it.handle(Created(R2, (again,)))
    after = it.handle(ChildrenListed(R2, 0, [*children, again.name]))
    assert ([ConfirmDeadline(R2)] if is_there else [Abandon(0, R2, again), Finish(PairedNodeGone())]) == after


def test_a_downgrade_whose_answer_was_lost_is_adopted():
    it = downgrade()
    it.handle(Start(7))
    it.handle(Connected(7))

    assert [ReadOwnStat(0, BESIDE.name)] == it.handle(ChildrenListed(R1, 0, [WRITER.name, BESIDE.name]))
    assert [ListChildren(R1, 0)] == it.handle(OwnStatRead(0, BESIDE.name, BESIDE))
    assert [ConfirmDeadline(R1)] == it.handle(ChildrenListed(R1, 0, [WRITER.name, BESIDE.name]))


@pytest.mark.parametrize("event", [Start(8), Connected(8)])
def test_another_session_than_the_writers_ends_it_before_anything_is_created(event):
    assert [Finish(PairedNodeGone())] == downgrade().handle(event)


def test_another_session_in_the_middle_ends_it_and_leaves_nothing():
    assert [Abandon(0, R1, BESIDE), Finish(PairedNodeGone())] == beside().handle(Connected(8))


def test_a_directory_that_is_gone_took_the_writer_along():
    it = downgrade()
    it.handle(Start(7))

    assert [Finish(PairedNodeGone())] == it.handle(ParentMissing(R1))


# --- upgrade: a write member that overlooks its own read member


def upgrade():
    it = Contender([("/a", WRITE["curator"])], uuids(), is_try=True, paired_node=READER)
    it.handle(Start(7))
    it.handle(Created(W1, (UP,)))
    return it


UP = MemberNode("/a", f"{W1}0000000009", czxid=90, session=7)


def test_a_sole_reader_is_upgraded_and_gets_a_token_of_its_own():
    it = upgrade()

    assert [ConfirmDeadline(W1)] == it.handle(
        ChildrenListed(W1, 0, [READER.name, UP.name, other("__READ__", 10), other("__WRIT__", 11)])
    )
    assert [Finish(Acquired((UP,), 0, None))] == it.handle(DeadlineConfirmed(W1))


@pytest.mark.parametrize("ahead", [other("__READ__", 3), other("__READ__", 8), other("__WRIT__", 8)])
def test_anybody_else_ahead_refuses_the_upgrade_and_leaves_nothing(ahead):
    it = upgrade()
    assert [Withdraw(W1, (UP,), 0, (ahead,))] == it.handle(
        ChildrenListed(W1, 0, [READER.name, ahead, UP.name])
    )
    assert [Finish(Busy())] == it.handle(Withdrawn(W1, True))


def test_an_upgrade_whose_reader_is_gone_ends():
    assert [Abandon(0, W1, UP), Finish(PairedNodeGone())] == upgrade().handle(
        ChildrenListed(W1, 0, [UP.name])
    )


def test_an_upgrade_sees_conflicts():
    alien = "x-lock-0000000001"

    assert [Abandon(0, W1, UP), Finish(Conflicted("/a", (alien,)))] == upgrade().handle(
        ChildrenListed(W1, 0, [READER.name, UP.name, alien])
    )


# --- permits

P1, P2 = (f"_c_u{i}-permit-" for i in (1, 2))
MINE = MemberNode("/s", f"{P1}0000000005", czxid=50, session=7)


def permit(number, weight=""):
    return f"_c_o-permit{weight}-{number:010}"


def created(limit=2, weight=1, is_try=False):
    it = Contender([("/s", semaphore_rule(weight, limit))], uuids(), is_try=is_try)
    it.handle(Start(7))
    it.handle(Created(P1, (MINE,)))
    return it


def waiting(limit=2):
    it = created(limit)
    it.handle(ChildrenListed(P1, 0, [permit(1), permit(2), permit(3), MINE.name], 2))
    return it


def test_permits_that_fit_are_granted():
    it = created()

    assert [ConfirmDeadline(P1)] == it.handle(ChildrenListed(P1, 0, [permit(1), MINE.name, permit(7)], 2))
    assert [Finish(Acquired((MINE,), 0))] == it.handle(DeadlineConfirmed(P1))


def test_a_waiter_watches_enough_of_those_ahead_and_the_limit():
    it = created()

    assert [Watch(0, permit(3)), Watch(0, permit(2)), Watch(0, "")] == it.handle(
        ChildrenListed(P1, 0, [permit(1), permit(2), permit(3), MINE.name], 2)
    )
    assert permit(3) == it.predecessor


def test_one_that_leaves_is_replaced_among_the_watched_and_the_others_stay():
    it = waiting()

    assert [ListChildren(P1, 0)] == it.handle(WatchFired(0, permit(2), True))
    assert [Watch(0, permit(1))] == it.handle(ChildrenListed(P1, 0, [permit(1), permit(3), MINE.name], 2))
    assert [ListChildren(P1, 0)] == it.handle(WatchFired(0, permit(1), True))
    assert [Unwatch(0, permit(3)), Unwatch(0, ""), ConfirmDeadline(P1)] == it.handle(
        ChildrenListed(P1, 0, [permit(3), MINE.name], 2)
    )


def test_two_that_leave_together_are_listed_once():
    it = waiting()
    it.handle(WatchFired(0, permit(2), True))

    assert [] == it.handle(WatchFired(0, permit(3), True))
    assert [Unwatch(0, ""), ConfirmDeadline(P1)] == it.handle(
        ChildrenListed(P1, 0, [permit(1), MINE.name], 2)
    )


def test_a_changed_limit_makes_it_look_again():
    it = waiting(limit=None)

    assert [ListChildren(P1, 0)] == it.handle(WatchFired(0, "", False))
    assert [Unwatch(0, permit(3)), Unwatch(0, permit(2)), ConfirmDeadline(P1)] == it.handle(
        ChildrenListed(P1, 0, [permit(1), permit(2), permit(3), MINE.name], 4)
    )


def test_a_limit_that_changed_before_the_watch_stood_makes_it_look_again_once():
    it = waiting(limit=None)

    assert [] == it.handle(WatchReply(0, permit(3), True))
    assert [] == it.handle(WatchReply(0, "", True, 2))
    assert [ListChildren(P1, 0)] == it.handle(WatchReply(0, "", True, 4))
    assert [] == it.handle(WatchReply(0, "", True, 4))
    assert [Unwatch(0, permit(3)), Unwatch(0, permit(2)), Unwatch(0, ""), ConfirmDeadline(P1)] == it.handle(
        ChildrenListed(P1, 0, [permit(1), permit(2), permit(3), MINE.name], 4)
    )
    assert [] == it.handle(WatchReply(0, "", True, 5))


def test_a_waiters_watches_are_all_set_again_after_a_reconnect():
    it = waiting()

    assert [ReadOwnStat(0, MINE.name), Watch(0, permit(3)), Watch(0, permit(2)), Watch(0, "")] == it.handle(
        Connected(7)
    )


def test_a_list_lost_with_the_connection_is_sent_again_and_all_watches_are_set_anew():
    it = waiting()
    it.handle(WatchFired(0, permit(2), True))

    assert [Unwatch(0, permit(3)), Unwatch(0, ""), ListChildren(P1, 0)] == it.handle(Connected(7))
    assert [Watch(0, permit(3)), Watch(0, permit(1)), Watch(0, "")] == it.handle(
        ChildrenListed(P1, 0, [permit(1), permit(3), MINE.name], 2)
    )


def test_a_limit_that_nobody_has_recorded_is_recorded_and_listed_again():
    it = created(limit=2)

    assert [RecordLimit(P1, 0, 2)] == it.handle(ChildrenListed(P1, 0, [MINE.name], None))
    assert [RecordLimit(P1, 0, 2)] == it.handle(ChildrenListed(P1, 0, [MINE.name], None))
    assert [ConfirmDeadline(P1)] == it.handle(ChildrenListed(P1, 0, [MINE.name], 2))


def test_no_limit_is_recorded_in_the_directory_of_another_lock():
    it = created()

    commands = it.handle(ChildrenListed(P1, 0, [other("lock-", 1), MINE.name], None))

    assert [Abandon(0, P1, MINE), Finish(Conflicted("/s", (other("lock-", 1),)))] == commands


@pytest.mark.parametrize("children", [None, [], [permit(6)]])
@pytest.mark.parametrize("limit", [2, None])
def test_a_directory_that_was_deleted_took_member_and_limit_along_so_it_begins_again(limit, children):
    it = created(limit)

    assert [Abandon(0, P1, MINE), Create(P2), ListChildren(P2, 0)] == it.handle(
        ChildrenListed(P1, 0, children, None)
    )


@pytest.mark.parametrize(
    ("limit", "weight", "recorded"), [(2, 1, 3), (3, 1, 2), (None, 3, 2), (None, 1, None), (2, 1, 0)]
)
def test_another_limit_or_too_small_a_one_or_none_ends_it_and_leaves_nothing(limit, weight, recorded):
    prefix = member_prefix(semaphore_rule(weight, limit), "u1")
    mine = MemberNode("/s", f"{prefix}0000000005", czxid=50, session=7)
    it = Contender([("/s", semaphore_rule(weight, limit))], uuids())
    it.handle(Start(7))
    it.handle(Created(prefix, (mine,)))

    assert [Abandon(0, prefix, mine), Finish(BadLimit("/s", recorded))] == it.handle(
        ChildrenListed(prefix, 0, [mine.name], recorded)
    )


def test_a_missing_directory_is_made_when_there_is_a_limit_to_put_into_it():
    it = Contender([("/s", semaphore_rule(1, 2))], uuids())
    it.handle(Start(7))

    assert [MakeParents()] == it.handle(ParentMissing(P1))
    assert [Create(P2), ListChildren(P2, 0)] == it.handle(ParentsMade())


def test_a_missing_directory_without_a_limit_to_put_into_it_ends_it():
    it = Contender([("/s", semaphore_rule(1, None))], uuids())
    it.handle(Start(7))

    assert [Finish(BadLimit("/s", None))] == it.handle(ParentMissing(P1))


def test_a_try_without_enough_permits_gives_its_member_back():
    children = [permit(1), permit(2), MINE.name]

    assert [Withdraw(P1, (MINE,), 0, (permit(1), permit(2)))] == created(is_try=True).handle(
        ChildrenListed(P1, 0, children, 2)
    )


def test_stop_takes_all_watches_back():
    assert [
        Unwatch(0, permit(3)),
        Unwatch(0, permit(2)),
        Unwatch(0, ""),
        Abandon(0, P1, MINE),
        Finish(Stopped("x", 3)),
    ] == waiting().handle(Stop("x"))


# --- heavy tries: for a write lock, or for several permits


def heavy(rule):
    it = Contender([("/a", rule)], uuids(), is_try=True, is_heavy=True)
    assert [SyncWithLeader(), ListChildren("", 0)] == it.handle(Start(7))
    return it


@pytest.mark.parametrize(
    ("rule", "markers", "limit"),
    [
        (WRITE["curator"], ["__READ__", "__READ__"], None),
        (WRITE["curator"], ["__WRIT__", "__READ__"], None),
        (WRITE["kazoo"], ["__rlock__", "__lock__"], None),
        (semaphore_rule(2, None), ["permit-", "permit-"], 3),
    ],
)
def test_a_heavy_try_without_room_creates_no_member(rule, markers, limit):
    it, children = heavy(rule), [other(marker, number) for number, marker in enumerate(markers)]

    assert [Finish(Busy())] == it.handle(ChildrenListed("", 0, children, limit))
    assert (2, children[0]) == (it.position, it.head)


@pytest.mark.parametrize(
    ("rule", "markers", "limit"),
    [
        (WRITE["curator"], [], None),
        (WRITE["curator"], ["__READ__", "lock-"], None),  # a conflict, which the second list reports
        (semaphore_rule(2, None), ["permit-"], 3),
        (
            semaphore_rule(2, None),
            ["permit-", "permit3-"],
            3,
        ),  # the second may be a try that is about to fail
        (semaphore_rule(2, 3), ["permit-", "permit-"], 2),  # a wrong limit
        (semaphore_rule(2, 3), [], None),
    ],
)
def test_a_heavy_try_joins_the_queue_in_other_cases(rule, markers, limit):
    children, prefix = (
        [other(marker, number) for number, marker in enumerate(markers)],
        member_prefix(rule, "u1"),
    )

    assert [Create(prefix), ListChildren(prefix, 0)] == heavy(rule).handle(
        ChildrenListed("", 0, children, limit)
    )


def test_a_heavy_try_knocks_where_a_holder_may_linger():
    it = Contender([("/a", READ["kazoo"]), ("/b", WRITE["kazoo"])], uuids(), is_try=True, is_heavy=True)
    it.handle(Start(7))

    assert [] == it.handle(ChildrenListed("", 0, [other("__rlock__", 1)]))
    assert [TriggerWatches(1), Finish(Busy())] == it.handle(ChildrenListed("", 1, [other("__lock__", 1)]))


def test_a_heavy_try_lists_first_after_a_connect_too():
    it = Contender([("/a", WRITE["curator"])], uuids(), is_try=True, is_heavy=True)
    it.handle(Start(None))

    assert [SyncWithLeader(), ListChildren("", 0)] == it.handle(Connected(7))


@pytest.mark.parametrize(
    ("children", "commands"),
    [
        ([READER.name], [Create(W1), ListChildren(W1, 0)]),
        ([READER.name, other("__READ__", 6)], [Finish(Busy())]),
        ([other("__READ__", 6)], [Finish(PairedNodeGone())]),
    ],
)
def test_an_upgrade_joins_the_queue_only_if_its_owner_is_the_sole_reader(children, commands):
    it = Contender([("/a", WRITE["curator"])], uuids(), is_try=True, is_heavy=True, paired_node=READER)
    it.handle(Start(7))

    assert commands == it.handle(ChildrenListed("", 0, children))

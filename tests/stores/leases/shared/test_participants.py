"""The rules of a roster are those of ZooKeeper's queues."""

from itertools import product

import pytest

from zkcoord import QueueConflictError
from zkcoord._core.names import READ, semaphore_rule
from zkcoord._stores.leases.backend import SHARED_OWNER
from zkcoord._stores.leases.participant_backend import PARTICIPANTS_END, ParticipantsSnapshot
from zkcoord._stores.leases.shared.participants import Participant, Participants, header_of, rule_of
from zkcoord._stores.zookeeper.rules.queue import Granted, PathQueue, free_permits, member_prefix


def roster_of(wants, limit=None, expired=()):
    now = 10**9
    entries = [
        Participant(str(at), want, "j", 1, at + 1, now + (-1 if at in expired else 1)).text
        for at, want in enumerate(wants)
    ]
    head = header_of(semaphore_rule(1, limit) if limit else READ["curator"])
    return Participants(
        "/a", ParticipantsSnapshot(SHARED_OWNER, head + "".join(entries) + PARTICIPANTS_END, now)
    )


@pytest.mark.parametrize(("kinds", "limit"), [("rw", None), ("123", 3), ("123", 4), ("12", 5), ("12", 9)])
def test_every_short_queue_has_the_same_holders_as_on_zookeeper(kinds, limit):
    for wants in product(kinds, repeat=5):
        roster = roster_of(wants, limit)
        names = [f"{member_prefix(rule_of(want), 'id')}{at:010}" for at, want in enumerate(wants)]
        for one, name in zip(roster.members, names, strict=True):
            place = PathQueue("/a", rule_of(one.demand), node=type("Node", (), {"name": name}), limit=limit)
            assert isinstance(place.decide(names, None, False), Granted) == roster.may_hold(one), wants
        assert not limit or free_permits(names, limit) == roster.free_permits(limit)


def test_expired_holder_counts_until_it_is_removed():
    roster = roster_of("11", 1, expired={0})
    assert (False, ["0"]) == (
        roster.may_hold(roster.members[1]),
        [one.owner for one in roster.expired_members()],
    )


def test_slow_waiter_keeps_its_place_until_its_turn():
    assert ["1"] == [one.owner for one in roster_of("1111", 1, expired={1, 3}).expired_members()]


@pytest.mark.parametrize(
    "text",
    [
        "",
        '{"v":2,"label":"semaphore","permits":1,"members":""}',
        header_of(READ["curator"]) + "a x j 1 2 3;" + PARTICIPANTS_END,
    ],
)
def test_unknown_format_is_left_alone(text):
    roster = Participants("/a", ParticipantsSnapshot(SHARED_OWNER, text, 1))
    assert not roster.is_unused
    with pytest.raises(QueueConflictError, match="newer release"):
        raise roster.refusal_error(READ["curator"])


def test_holder_of_a_plain_lock_is_a_conflict():
    roster = Participants("/a", ParticipantsSnapshot("a" * 32, '{"v":1,"host":"web-1"}', 1))
    with pytest.raises(QueueConflictError, match="another kind of lock"):
        raise roster.refusal_error(semaphore_rule(1, 3))

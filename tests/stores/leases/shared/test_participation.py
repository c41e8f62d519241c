"""Each store's steps of a semaphore and of a read/write lock, one by one: what arrives late, twice or not at all."""

import math
import os
from contextlib import closing
from itertools import islice
from random import Random
from unittest.mock import Mock

import pytest

from tests.support.servers.stores import KINDS, ZOOKEEPERS
from tests.support.waiting import PATIENCE_S
from zkcoord._core.names import READ, WRITE, semaphore_rule
from zkcoord._stores.leases.backend import CHANNEL_CHARS, SHARED_OWNER
from zkcoord._stores.leases.shared.participation import Participation, QueuedReply, renew_participants
from zkcoord._stores.leases.shared.stored_participants import stored_participants_at

pytestmark = [
    pytest.mark.fronts("threads"),
    pytest.mark.parametrize(
        "place", [one for one in KINDS if one not in (*ZOOKEEPERS, "redlock")], indirect=True
    ),
]

READER, WRITER, ONE = READ["curator"], WRITE["curator"], semaphore_rule(1, 1)

#: A lease that has ended by the next request, and one that does not end during a test.
OVER_S, LONG_S = -1.0, 600.0


class Network:
    """Stands for a store's `ParticipantBackend`. ``fault(send)`` gets each request."""

    def __init__(self, rosters):
        self.rosters, self.sent, self.fault = rosters, [], lambda send: send()

    def max_edits(self, _):
        return 16

    def __getattr__(self, name):
        def request(*given, **named):
            self.sent.append((name, lambda: getattr(self.rosters, name)(*given, **named)))
            return self.fault(self.sent[-1][1])

        return request


class Store:
    def __init__(self, place):
        self.renewer = place.lock()._renewer()
        self.connection = self.renewer.store.connect()
        self.stored = stored_participants_at(self.renewer, place.path)
        self.network = self.stored.participant_backend = Network(self.stored.participant_backend)
        # Makes the table.
        self.drop(self.joined(ONE))
        self.network.sent.clear()

    def close(self):
        self.renewer.store.close(self.connection)

    def member(self, rule):
        return Participation(self.stored, rule, os.urandom(16).hex())

    def joined(self, rule, lease_s=LONG_S):
        self.take(member := self.member(rule), lease_s)
        return member

    def take(self, member, lease_s=LONG_S, waits=True, **more):
        return member.acquire(self.connection, "", "", lease_s, '{"v":1}', waits, **more)

    def renew(self, member, lease_s=LONG_S):
        return member.renew(self.connection, "", "", lease_s)

    def drop(self, member):
        return member.release(self.connection, "", "")

    def read(self):
        return self.stored.read(self.connection)

    def requests(self):
        found, self.network.sent = [name for name, _ in self.network.sent], []
        return found


@pytest.fixture
def store(place):
    with closing(Store(place)) as made:
        yield made


@pytest.mark.parametrize("rule", [semaphore_rule(2, 5), READER])
def test_free_permit_or_read_lock_is_one_request_and_so_is_its_release(store, rule):
    first, second = store.joined(rule), store.joined(rule)
    assert store.drop(second)
    assert ["join", "join", "apply_edits"] == store.requests()
    assert store.drop(first)
    assert "" == store.read().snapshot.owner


def tried(store, rule, paired=""):
    """Make a try; return its answer, and whether any of its requests has changed the roster."""
    member, answers = store.member(rule), []
    member.paired_owner = paired
    store.network.fault = lambda send: answers.append(send()) or answers[-1]
    answer = store.take(member, waits=False)
    return answer, any(getattr(one, "is_changed", False) for one in answers)


@pytest.mark.parametrize(
    ("members", "rule", "is_granted"),
    [
        ([ONE], ONE, False),
        ([ONE], semaphore_rule(1, None), False),
        ([semaphore_rule(1, 2)], semaphore_rule(1, None), True),
        ([semaphore_rule(3, 3)], semaphore_rule(1, 3), False),
        ([semaphore_rule(2, 3)], semaphore_rule(2, 3), False),
        ([semaphore_rule(2, 3)], semaphore_rule(1, 3), True),
        ([semaphore_rule(1, 3), semaphore_rule(3, 3)], semaphore_rule(1, 3), False),
        ([semaphore_rule(1, 12), semaphore_rule(11, 12)], semaphore_rule(1, 12), False),
        (
            [semaphore_rule(2**30, 2**31 - 1), semaphore_rule(5, 2**31 - 1)],
            semaphore_rule(2**30 - 6, 2**31 - 1),
            True,
        ),
        (
            [semaphore_rule(2**30, 2**31 - 1), semaphore_rule(5, 2**31 - 1)],
            semaphore_rule(2**30 - 5, 2**31 - 1),
            False,
        ),
        ([semaphore_rule(weight, 211) for weight in range(1, 21)], semaphore_rule(1, 211), True),
        ([semaphore_rule(weight, 211) for weight in range(1, 21)], semaphore_rule(2, 211), False),
        ([READER], READER, True),
        ([READER], WRITER, False),
        ([WRITER], READER, False),
        ([READER, WRITER], READER, False),
    ],
)
def test_try_changes_the_roster_only_if_it_is_granted(store, members, rule, is_granted):
    for member in members:
        store.joined(member)
    answer, has_written = tried(store, rule)
    assert (is_granted, is_granted) == (isinstance(answer, int), has_written)


@pytest.mark.parametrize("readers", [1, 2])
def test_upgrade_changes_the_roster_only_if_it_is_granted(store, readers):
    first, *others = [store.joined(READER) for _ in range(readers)]
    answer, has_written = tried(store, WRITER, first._owner)
    assert (not others, not others) == (isinstance(answer, int), has_written)


@pytest.mark.parametrize("rule", [semaphore_rule(2, 5), READER])
def test_try_for_a_free_permit_or_read_lock_is_one_request(store, rule):
    assert [int, int] == [type(tried(store, rule)[0]) for _ in range(2)]
    assert ["join", "join"] == store.requests()


def test_try_is_granted_in_the_place_of_a_dead_holder(store):
    store.joined(semaphore_rule(1, 2))
    store.renew(store.joined(semaphore_rule(1, 2)), OVER_S)
    assert isinstance(tried(store, semaphore_rule(1, 2))[0], int)


def test_try_is_granted_on_a_path_that_looks_like_entries(store, place):
    store.stored.path = f"{place.path}/ä; w ;"
    store.joined(READER)
    assert isinstance(tried(store, READER)[0], int)


def test_release_calls_only_those_that_get_a_permit(store):
    holder, *waiters = [store.joined(semaphore_rule(weight, 2)) for weight in (2, 1, 1, 1, 1)]
    called = []
    store.network.notify = lambda _, __, tokens: called.extend(tokens)
    store.drop(holder)
    assert [one._owner for one in waiters[:2]] == called


def test_call_that_can_be_foreseen_goes_with_the_release(store):
    holder, waiter = store.joined(ONE), store.joined(ONE)
    assert store.renew(holder)  # whose answer shows the waiter
    store.requests()
    store.network.apply_edits = Mock(wraps=store.network.rosters.apply_edits)
    assert store.drop(holder)
    assert ([], [waiter._owner]) == (store.requests(), [*store.network.apply_edits.call_args.args[-1]])


def test_dead_holder_is_removed_before_the_next_is_granted(store):
    dead = store.joined(ONE)
    store.renew(dead, OVER_S)
    assert isinstance(store.take(store.member(ONE)), int)
    assert (False, False) == (store.renew(dead), store.drop(dead))
    assert isinstance(store.take(store.member(ONE)), QueuedReply)  # its late release has freed nothing


def test_holder_that_renews_at_the_last_moment_is_not_removed(store):
    slow = store.joined(ONE)
    store.renew(slow, OVER_S)
    seen = store.read()
    assert store.renew(slow)
    assert [slow._owner] == [one.owner for one in store.stored.remove_expired(store.connection, seen).members]


def test_requests_that_arrive_again_change_nothing(store):
    holder, waiter = store.joined(WRITER), store.joined(WRITER)
    store.drop(holder)
    assert isinstance(store.take(waiter), int)
    reader = store.member(READER)
    reader.paired_owner = waiter._owner
    assert isinstance(store.take(reader), int)
    before = store.read().members
    for _, send in store.network.sent[2:]:  # all but those of the first holder, which would bring it back
        send()
    assert before == store.read().members


def test_late_join_does_not_bring_a_lost_holder_back(store):
    lost = store.joined(ONE)
    ((_, join),) = store.network.sent
    store.renew(lost, OVER_S)
    store.joined(ONE)
    join()
    assert not store.renew(lost)


@pytest.mark.timing
def test_lease_counts_from_the_take_that_is_answered(store):
    member = store.joined(ONE, 5.0)
    member._seen = None  # the answer was lost
    assert isinstance(store.take(member), int)
    roster = store.read()
    assert [True] == [roster.remaining_s(one) > 5.0 for one in roster.members]


@pytest.mark.parametrize("is_foreseen", [False, True])
def test_call_reaches_the_waiters_process(store, place, is_foreseen):
    backend, (holder, waiter) = store.renewer.store, [store.joined(ONE) for _ in range(2)]
    if place.kind not in ("redis", "postgres", "memory"):
        pytest.skip("its waiters poll")
    assert not is_foreseen or store.renew(holder)
    connection = backend.connect()
    with closing(backend.listen(connection, waiter._owner[:CHANNEL_CHARS])) as notified:
        next(notified)
        store.drop(holder)
        assert f"{waiter._owner} {store.read().members[0].token}" in islice(notified, int(PATIENCE_S))
    backend.close(connection)


def test_path_is_kept_as_long_as_its_longest_lease_and_no_longer(store, place):
    store.joined(READER)
    short = store.joined(READER, 5.0)
    for _ in range(50):
        assert store.renew(short, 5.0)
    answer = store.renewer.store.acquire(store.connection, place.path, "a" * 32, 9.0, "{}", False)
    assert SHARED_OWNER == answer.owner  # a plain client of any release finds it busy
    assert LONG_S / 2 < answer.remaining_s <= LONG_S + 0.01


def test_call_is_no_grant(store):
    store.joined(ONE)
    waiter = store.joined(ONE)
    waiter.notified_token = store.read().members[1].token
    assert isinstance(store.take(waiter), QueuedReply)
    assert 1 == len(store.read().holders())


def test_writer_whose_join_was_slow_gets_a_newer_token(store):
    """A database reads its clock before it waits for the row."""
    writer = store.member(WRITER)
    tokens = []

    def note(send):
        snapshot = send()
        tokens.append(int(snapshot.text.split()[-2]))
        return snapshot

    store.network.fault = note
    assert store.take(writer) == tokens[-1] > tokens[0]


@pytest.mark.timing
def test_many_holders_are_renewed_together_and_each_by_itself(store):
    members = [store.joined(READER) for _ in range(20)]
    store.drop(members.pop(3))
    gone = members[0]
    store.stored.remove(store.connection, store.read(), store.read().members[:1])
    store.requests()
    assert {one._owner for one in members if one is not gone} == renew_participants(
        store.connection, members, 2 * LONG_S
    )
    assert ["read", "apply_edits", "apply_edits"] == store.requests()
    roster = store.read()
    assert all(roster.remaining_s(one) > LONG_S for one in roster.members)
    assert 18 == sum(bool(one.data) for one in store.stored.queue_entries(store.connection, roster))


@pytest.mark.slow
def test_renewal_of_many_holders_fits_into_the_stores_requests(store):
    members = [store.joined(READER) for _ in range(130)]
    store.network.max_edits = store.network.rosters.max_edits
    store.requests()
    assert len(members) == len(renew_participants(store.connection, members, LONG_S))
    assert math.ceil(130 / store.network.max_edits(store.connection)) == store.requests().count("apply_edits")


def test_broken_holder_keeps_its_permit_until_its_lease_ends(store):
    holder = store.member(ONE)
    assert store.stored.break_hold(store.connection, store.take(holder), 1)
    assert (False, False) == (store.renew(holder), store.drop(holder))
    assert isinstance(store.take(store.member(ONE)), QueuedReply)
    assert not store.stored.break_hold(store.connection, store.read().members[1].token, 1)  # a waiter


def test_holders_above_a_smaller_limit_are_still_listed_as_holders(store):
    for _ in range(4):
        store.joined(semaphore_rule(1, 3))
    store.stored.resize(store.connection, store.read(), 1)
    assert [True, True, True, False] == [
        bool(one.token) for one in store.stored.queue_entries(store.connection, store.read())
    ]


def test_step_that_has_timed_out_writes_no_more(store):
    store.joined(ONE)
    member = store.member(ONE)

    def overtaken(send):
        store.network.fault, snapshot = lambda send: send(), send()
        wanted.clear()
        store.drop(member)
        return snapshot

    wanted, store.network.fault = [True], overtaken
    # An error would cost the connection, and be logged as an outage.
    answer = store.take(member, is_wanted=lambda: wanted)
    assert ("", 0) == (answer.owner, answer.sequence)
    assert 1 == len(store.read().members)


def test_try_that_has_timed_out_does_not_remove_the_grant_of_the_next_request(store):
    holder, member = store.joined(ONE), store.joined(ONE)
    member.needs_holder_description = True

    def overtaken(send):
        if store.network.sent[-1][0] == "descriptions":  # the last request before the try leaves
            store.network.fault = lambda send: send()
            wanted.clear()
            store.drop(holder)
            assert isinstance(store.take(member), int)
        return send()

    wanted, store.network.fault = [True], overtaken
    store.take(member, waits=False, is_wanted=lambda: wanted)
    assert ([], True) == (wanted, store.renew(member))


@pytest.mark.parametrize(
    "rules", [[semaphore_rule(1, 3), semaphore_rule(2, 3), semaphore_rule(3, 3)], [READER, READER, WRITER]]
)
def test_no_order_of_late_lost_and_repeated_requests_makes_too_many_holders(store, rules):
    random, late, holders, grants = Random(len(rules[0].marker)), [], {}, 0
    members = [store.member(random.choice(rules)) for _ in range(5)]

    def fault(send):
        chance = random.random()
        if chance < 0.1:
            late.append(send)
        answer = send() if chance > 0.05 else None
        if chance < 0.15:
            raise ConnectionResetError
        return answer

    for _ in range(250):
        member, act = random.choice(members), random.random()
        store.network.fault = fault
        try:
            if late and act < 0.15:
                late.pop(random.randrange(len(late)))()
            elif member not in holders and act < 0.9:
                if isinstance(token := store.take(member, waits=act < 0.7), int):
                    holders[member], grants = token, grants + 1
            elif member in holders and act < 0.4:
                assert store.renew(member)
            else:
                holders.pop(member, None)
                members[members.index(member)] = store.member(random.choice(rules))
                store.drop(member)
        except ConnectionResetError:
            pass
        assert sum(one._rule.weight for one in holders) <= 3
        assert len(holders) == 1 or all(one._rule is not WRITER for one in holders)
        # Time passes: the members that nobody renews expire.
        store.network.fault = lambda send: send()
        roster = store.read()
        if dead := [one for one in roster.members if one.owner not in {member._owner for member in members}]:
            store.stored.remove(store.connection, roster, dead)
    assert grants > 15

"""A copy of a queue, held against a plain model of the server."""

from random import Random

import pytest

from zkcoord._core import names
from zkcoord._stores.zookeeper.rules.queue import Granted, decide, decide_permits
from zkcoord._stores.zookeeper.rules.queue_cache import DirectoryStat, QueueCache, sequence_of
from zkcoord._stores.zookeeper.rules.semaphore_watches import must_notify_successor


class Directory:
    def __init__(self, limit):
        self.children, self.limit, self.created, self.written = [], limit, 0, 1

    def create(self, marker, number=None):
        self.children.append(f"_c_{self.created}-{marker}{number or f'{self.created:010}'}")
        self.created += 1
        return self.children[-1]

    def stat(self):
        return DirectoryStat(len(self.children), self.created - len(self.children), self.written)


def decision(children, me, limit):
    if limit:
        return decide_permits(children, me, names.semaphore_rule(names.parse(me).weight, None), limit)
    return decide(children, me, (names.READ if "READ" in me else names.WRITE)["curator"])


def play(seed, limit):
    """Yield the copy's list and the server's for each member that may decide by the copy."""
    random, server, mine = Random(seed), Directory(limit), []
    markers = ["permit-", "permit-", "permit2-"] if limit else ["__READ__", "__WRIT__"]
    mirror = QueueCache([], server.stat(), limit)
    for _ in range(200):
        step = random.choices(["own", "other", "seen", "unseen", "rare", "ask"], [8, 1, 8, 1, 2, 8])[0]
        queue = sorted(server.children, key=sequence_of)
        if step in ("own", "other"):
            name = server.create(random.choice(markers))
            mine += [name] * (step == "own")
        elif step in ("seen", "unseen") and queue:
            server.children.remove(name := random.choice([queue[0], queue[0], *queue]))
            if step == "seen":
                mirror.remove(name)
        elif step == "rare" and limit:
            server.limit, server.written = random.randint(2, 5), server.written + 1
        elif step == "rare" and queue and "WRIT" in queue[0]:  # it becomes a reader
            server.create("__READ__", sequence_of(queue[0]))
            server.children.remove(queue[0])
            mirror.remove(queue[0])
        elif step == "ask" and (asking := [name for name in mine if name in server.children]):
            asking = random.choice([asking, asking[:1]])
            if not (mirror.add_own_members(asking) and mirror.is_current(server.stat(), asking)):
                mirror = QueueCache(server.children, server.stat(), server.limit)
                continue
            for me in asking:
                yield me, mirror.children(asking[-1], len(server.children)), mirror.limit, server


@pytest.mark.parametrize("limit", [None, 3], ids=["read/write", "semaphore"])
def test_the_copy_grants_exactly_when_a_list_would(limit):
    grants = 0
    for seed in range(60):
        for me, children, its_limit, server in play(seed, limit):
            is_granted = isinstance(decision(children, me, its_limit), Granted)
            assert is_granted == isinstance(decision(server.children, me, server.limit), Granted), seed
            if is_granted and limit:
                assert must_notify_successor(children, me, its_limit, False) >= must_notify_successor(
                    server.children, me, its_limit, False
                )
            grants += is_granted

    assert grants > 100


def test_children_without_a_number_stay_in_each_list():
    members = [f"_c_{number}-__WRIT__{number:010}" for number in range(3)]
    mirror = QueueCache([*members, "notes"], DirectoryStat(4, 0, 1), None)

    assert (members[0], "notes") == mirror.children(members[0], 4)


def test_the_number_of_a_child_that_is_no_member_hides_no_gap():
    mirror = QueueCache(["_c_a-permit-0000000001", "order-0000000003"], DirectoryStat(2, 0, 1), 2)

    assert not mirror.add_own_members(["_c_b-permit-0000000004"])
    assert mirror.add_own_members(["_c_c-permit-0000000002"])


def test_the_count_of_deleted_children_wraps_as_on_the_server():
    first, second = "_c_a-permit-0000000001", "_c_b-permit-0000000002"
    mirror = QueueCache([first, second], DirectoryStat(2, 2**31 - 1, 1), 1)

    mirror.remove(first)

    assert mirror.is_current(DirectoryStat(1, 0, 1), [second])

"""
What the members of a group, a partitioner and worker ids keep on a `store` that is a URL. Since 2.3.0.

`hold` runs the members, `look` reads while they live, and `take_over` goes on after their leases have ended.
"""

import json
import sys
import threading
from contextlib import contextmanager

from common import PATIENCE_S, listing, outcome, recipes, wait_until

GROUP = "/members/group"
SHARDS = "/members/shards"
WORKERS = "/members/workers"

#: The data of the group's members, by id.
MEMBERS = {"web-1": "10.0.0.1:8080", "Zoë / 2": "a; b\n東京", "silent": ""}


def hold(store):
    """Print a line when all members have joined, and stay until stdin ends."""
    groups = [recipes.Group(GROUP, member_id, client=store) for member_id in MEMBERS]
    for group in groups:
        group.join("replaced", timeout=PATIENCE_S)
        group.update(MEMBERS[group.id], timeout=PATIENCE_S)
    workers = [_worker_id(store, 3).acquire() for _ in range(3)]
    workers.pop(1).release()
    with owning_all_shards(store, "host-1"):
        print(json.dumps(None), flush=True)
        sys.stdin.read()
    for worker in workers:
        worker.release()
    for group in groups:
        group.leave()


def look(store):
    readers = {
        "Group": _group_members,
        "members of the partitioner": lambda store: _group_members(store, f"{SHARDS}/members"),
        "owners of the shards": _shard_owners,
        "elections": _elections,
        "another number of shards": _run_with_four_shards,
        "a member's id": _join_with_a_taken_id,
        "free worker number": lambda store: _next_number(store, 3),
        "another count of workers": lambda store: _error_of(_next_number, store, 4),
    }
    return {name: outcome(read, store) for name, read in readers.items()}


def take_over(store):
    """Return what new members find and get. Only the number of shards outlasts the earlier ones."""
    found = {
        "Group": _group_members(store),
        "another number of shards": _run_with_four_shards(store),
        "free worker number": _next_number(store, 4),
    }
    with owning_all_shards(store, "host-2"):
        found["owners of the shards"] = _shard_owners(store)
    return found


@contextmanager
def owning_all_shards(store, member_id, path=SHARDS):
    partitioner = recipes.Partitioner(path, 3, member_id, client=store)
    thread = threading.Thread(target=partitioner.run, args=(lambda shard: shard.lost.wait(),), daemon=True)
    thread.start()
    try:
        wait_until(lambda: len(partitioner.owned()) == 3)
        yield
    finally:
        partitioner.stop()


def _worker_id(store, count):
    return recipes.WorkerId(WORKERS, count=count, client=store, timeout=PATIENCE_S, name="importer")


def _next_number(store, count):
    with _worker_id(store, count) as worker:
        return worker.number


def _group_members(store, path=GROUP):
    members = recipes.Group(path, client=store).members(timeout=PATIENCE_S)
    return sorted([member.id, member.data, member.token] for member in members.values())


def _shard_owners(store):
    elections = (recipes.LeaderElection(f"{SHARDS}/shard-{number:05}", client=store) for number in range(3))
    return [election.leader().name for election in elections]


def _elections(store):
    rows = listing("elections", "--hosts", store, "/members")
    return [[row["path"], row["leader"]["label"], row["leader"]["token"]] for row in rows]


def _run_with_four_shards(store):
    partitioner = recipes.Partitioner(SHARDS, 4, client=store)
    return _error_of(partitioner.run, lambda shard: partitioner.stop())


def _join_with_a_taken_id(store):
    return _error_of(lambda: recipes.Group(GROUP, "Zoë / 2", client=store).join(timeout=0))


def _error_of(function, *arguments):
    """Return the name of the error in a list, since a text would stand for a reader that has failed."""
    return [str(outcome(function, *arguments)).partition(":")[0]]

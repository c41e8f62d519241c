"""The round trips that each recipe's paragraph "Cost" states are those that a proxy counts."""

import math
from importlib import import_module

import pytest

from tests.tools.bench.scenes import SCENES
from tests.tools.bench.trips import memory, traffic

pytestmark = [pytest.mark.timing, pytest.mark.servers("embedded")]

#: For each scene: the module, its words, and the most round trips of each step by them.
COSTS = {
    "barrier": ("barrier", "one or two round trips for each call", {"shut": 2, "open": 2, "wait": 2}),
    "double-barrier": ("barrier", "six round trips to enter and five to leave", {"enter": 6, "leave": 5}),
    "config-watch": (
        "config_watch",
        "One round trip at the start and for each change",
        {"start": 1, "change": 1, "start with children": 2},
    ),
    "counter": ("counter", "One round trip to read, two for a change", {"read": 1, "add": 2}),
    "order-numbers": ("counter", "two round trips for each block of 1,000", {"block": 2}),
    "group": ("group", "five round trips to join, two to leave", {"join": 5, "leave": 2}),
    "election": (
        "leader_election",
        "One round trip to join, up to three to take over",
        {"lead and resign": 4, "leader": 3},
    ),
    "optimistic": (
        "optimistic",
        "One round trip to read any number of znodes, and one to write",
        {"update": 2},
    ),
    "rate-limit": (
        "rate_limit",
        "two round trips for a start, and one for a refused try",
        {"lone start": 2, "refused try": 1},
    ),
    "reservation": ("reservation", "a repeated renewal takes two round trips", {"repeated renewal": 2}),
    "registry": (
        "service_registry",
        "six round trips to register an instance. Two to read a service",
        {"register": 6, "read": 2, "pick again": 0},
    ),
    "stripes": ("stripes", "That of the lock", {"new path": 2, "used path": 2}),
    "work-queue": (
        "work_queue",
        "One round trip to put, acknowledge or give back an item. One to claim it, or two if",
        {"put": 1, "give back": 1, "claim and ack": 2.5, "put, claim and ack": 4},
    ),
    "worker-id": (
        "worker_id",
        "seven round trips to get a number, two to give it back",
        {"get": 7, "give back": 2},
    ),
}


@pytest.mark.parametrize("name", COSTS)
def test_a_recipe_takes_the_round_trips_that_it_states(hosts, name):
    module, words, stated = COSTS[name]
    assert words in " ".join(import_module(f"zkcoord.recipes.{module}").__doc__.split())
    over = dict.fromkeys(stated, math.inf)

    for delay_s in (0.005, 0.02, 0.05, 0.1, 0.2):  # a stall can add a round trip
        if over:
            found = traffic(SCENES[name][0], hosts, 2, delay_s)
            assert all(found[step][0] for step in stated if stated[step])
            over = {step: found[step][0] for step in over if found[step][0] > stated[step]}

    assert {} == over


def test_a_shard_costs_a_partitioner_about_an_election(hosts):
    few, many = (traffic(SCENES["partitioner"][0], hosts, shards, 0) for shards in (2, 12))

    assert 10 * 3 <= sum(many[step][1] - few[step][1] for step in few) <= 10 * 12


def test_the_known_cost_of_kazoos_lock_is_measured(hosts):
    scene = SCENES["lock"][1]

    assert (4, 4) == traffic(scene, hosts, 2, 0.001, is_kazoo=True)["used path"]
    assert memory(scene, hosts, 2, is_kazoo=True)["used path"] > 0

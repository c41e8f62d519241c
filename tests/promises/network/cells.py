"""Each store under each fault. Several kinds of client share a cell's servers and fault, with threads and asyncio."""

import itertools
import math
import os
import random
import time
from importlib.util import find_spec

import pytest

from tests.promises.network.apps import App
from tests.promises.network.clients import TARGET_S
from tests.promises.network.faults import ENDPOINT, FAULTS, OUTAGE_S, Scene
from tests.promises.network.history import successions
from tests.promises.network.hosts import new_network
from tests.promises.network.report import Row
from tests.promises.network.service import LOCKS
from tests.promises.network.sessions import left_sessions, open_sessions
from tests.promises.network.stores import STORES
from tests.promises.network.timeouts import test_postgres_timeouts  # noqa: F401 - a part of this run
from tests.support.samples.seeds import SEED
from tests.support.servers.zookeeper import is_real_required
from tests.support.waiting import PATIENCE_S

#: The kinds of client to run; empty = all.
ONLY = os.environ.get("ZKCOORD_NETWORK_CLIENTS", "").split()

NEEDS = ", which needs "


def cells():
    """Yield each store with each fault; several times, numbered, if its clients are too many to run at once."""
    for (store_name, store), (fault_name, fault) in itertools.product(STORES.items(), FAULTS.items()):
        must_choose = fault.is_failover and not fault.has_endpoint
        names = [name for name, one in store.clients.items() if not (must_choose and one.needs_one_name)]
        reasons = {name: why_left_out(store_name, name) for name in names}
        chosen, left_out = [name for name in names if not reasons[name]], list(filter(None, reasons.values()))
        parts = max(1, math.ceil(len(chosen) / store.most_clients))
        for part in range(parts):
            label = f"{store_name}-{fault_name}" + f"-{part + 1}" * (parts > 1)
            yield pytest.param(store_name, fault, chosen[part::parts], left_out, id=label)


def why_left_out(store_name, name):
    """Return the report's line for a client that does not run; else an empty string."""
    if ONLY and name not in ONLY:
        return f"{store_name} {name}"
    modules = STORES[store_name].clients[name].modules.split()
    absent = [module for module in modules if not find_spec(module.partition(".")[0])]
    return f"{store_name} {name}{NEEDS}{absent[0]}" if absent else ""


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("store_name", "fault", "clients", "left_out"), list(cells()))
def test_cell(store_name, fault, clients, left_out, record_property):
    for line in left_out:
        assert not (NEEDS in line and is_real_required()), f"ZKCOORD_REQUIRE_REAL forbids leaving out {line}"
        record_property("left out", line)
    assert clients, "no client is chosen and installed"
    with new_network() as network:
        play(set_up(network, store_name, fault, clients), fault, record_property)


def play(scene, fault, record_property):
    apps = scene.holder, scene.waiter
    struck_at = time.monotonic()

    usable_at = fault.strike(scene)

    for app in apps:
        left_s = usable_at + PATIENCE_S - time.monotonic()
        app.stragglers(lambda history: history.recovery_s(usable_at) < math.inf, left_s)
    recovered_at = time.monotonic()
    stuck = hand_over(apps)
    twins = {name: [app.histories[name] for app in apps] for name in scene.holder.histories}
    rows = [
        Row.of(name, histories, struck_at, usable_at, target_s(scene.store, fault, name))
        for name, histories in twins.items()
    ]
    record_property("rows", [tuple(row) for row in rows])
    hanging = [name for app in apps for name in app.stragglers(lambda one: not one.unanswered(recovered_at))]
    in_use, left = open_sessions(scene, fault), left_sessions(scene, fault)
    record_property("sessions", (len(in_use), [session.why_left for session in left]))
    may_forget = fault.is_failover and not scene.store.keeps_locks
    for name, histories in twins.items():
        for first, second in successions(*histories):
            # Only the dead primary's last grants can be missing on its successor.
            is_excused = may_forget and first.since < usable_at and second.since > struck_at
            assert first.at < second.since or is_excused, f"two holders in {name}: {first}, {second}"
            assert first.token < second.token, f"a token has not increased in {name}: {first}, {second}"
    assert in_use, "the count misses the sessions of running clients"
    assert [] == [session for session in left if not session.why_left], "sessions outlast their clients"
    assert [] == [row for row in rows if row.is_late], "recovery has missed its target"
    assert [] == stuck, "these no longer get a contended lock"
    assert [] == hanging, "a request hangs"


def target_s(store, fault, name):
    return store.clients[name.partition("/")[0]].failover_s if fault.is_failover else TARGET_S


def hand_over(apps):
    """End the long holds. Return the processes that do not have a whole turn at each lock after that."""
    now = time.monotonic()

    def has_had_turns(history):
        return set(LOCKS) == {hold.path for hold in history.find("released") if hold.since > now}

    for app in apps:
        app.hand_over()
    return [
        name for app in apps for name in app.stragglers(has_had_turns, now + PATIENCE_S - time.monotonic())
    ]


def set_up(network, store_name, fault, clients):
    """Start the servers and the services, and return once all of them work."""
    store = STORES[store_name](network)
    network.point(ENDPOINT, store.hosts[0].address)
    servers = [ENDPOINT] if fault.has_endpoint else [host.name for host in store.hosts]
    holder = App(network.add("holder"), store_name, servers, clients)
    holder.expect("granted", path="held")
    waiter = App(network.add("waiter"), store_name, servers, clients)
    waiter.expect("released", path="turns")
    for app in holder, waiter:
        failing = app.stragglers(lambda history: history.recovery_s(0) < math.inf)
        assert [] == failing, "requests fail before the fault; is the machine too busy?"
    chance = random.Random(f"{SEED} {store_name}")
    return Scene(network, store, holder, waiter, chance.uniform(*OUTAGE_S))

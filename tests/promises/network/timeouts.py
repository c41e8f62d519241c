"""
PostgreSQL's timeouts in one table: each situation, with each operation and front end of `probe`.

A cure for one cell has often broken another. The kernel's limit on unacknowledged packets ends the wait for a dead
connection, but loses the close in a blip; a timer keeps the close, but cannot tell a dead server from a slow one, and
does not run while a driver blocks gevent. So each cell bounds the time, and counts the sessions that stay.

The cells of a situation share its fault. Their clients are URLs and Django's connection without any timeout; `cells`
has the other clients, under load. ``tests/stores/every_store/test_dead_hosts.py`` has what needs no such network.
"""

import json
import math
import sys
import time
from collections import Counter
from collections.abc import Callable
from importlib.util import find_spec
from typing import NamedTuple

import pytest

from tests.promises.network import probe
from tests.promises.network.faults import BLIP_S, ENDPOINT
from tests.promises.network.hosts import new_network
from tests.promises.network.probe import FRONTS, LEASE_S, OPERATIONS, PATIENT_S
from tests.promises.network.report import Cell
from tests.promises.network.stores import Postgres
from tests.support.waiting import PATIENCE_S, ROOM_S
from zkcoord._stores.leases.connections import MAX_CONNECTIONS
from zkcoord._stores.leases.dead_hosts import DEAD_HOST_TIMEOUT_S

#: Longer than it takes to give a dead connection up and to try another, and shorter than a lease.
SLOW_S = 5.0

#: A cell that has not ended so many seconds after the store is usable hangs.
HANGS_S = 20.0
HUNG = {"at": math.inf, "frozen_s": math.inf, "error": "it hangs"}


class Stage:
    """The servers, and the host on which the probes run."""

    def __init__(self, network):
        self.network, self.store = network, Postgres(network)
        self.server = self.store.hosts[0]
        network.point(ENDPOINT, self.server.address)
        self.app, self.holder = network.add("app"), network.add("holder")

    def start(self, host, *arguments):
        (host.directory / "events.log").touch()
        return host.start(sys.executable, "-m", probe.__name__, *arguments)

    def tell(self, what, at=None):
        at = at or time.monotonic()
        (self.app.directory.parent / what).write_text(str(at))
        return at

    def events(self, kind, host=None):
        """Return the events of this kind by the name of their cell."""
        lines = ((host or self.app).directory / "events.log").read_text().split("\n")[:-1]
        return {event["name"]: event for event in map(json.loads, lines) if event["kind"] == kind}

    def sessions(self, condition="true"):
        """Return the name of the cell and the port of each session that the probes have on the server."""
        columns, where = "application_name, client_port", f"client_addr = '{self.app.address}'"
        rows = self.store.ask(
            self.server, f"SELECT {columns} FROM pg_stat_activity WHERE {where} AND {condition}"
        )
        return [(name, int(port)) for name, port in (row.split("|") for row in rows.splitlines())]

    def leaked(self):
        """Count the sessions of each cell, without those whose close cannot pass a NAT."""
        return Counter(name for name, port in self.sessions() if port not in self.app.forgotten_ports)


def dead_host(stage):
    """The primary dies, and the second host of the clients takes over."""
    stage.network.crash(stage.server)
    stage.tell("struck")
    stage.server = stage.store.fail_over()
    stage.network.point(ENDPOINT, stage.server.address)


def forgotten_connection(stage):
    """The open connections go unanswered for good. New ones work at once."""
    stage.network.forget_connections(stage.app)
    stage.tell("struck")


def blip(stage):
    """The clients reach nothing for a few seconds."""
    stage.network.drop(stage.app)
    stage.tell("struck")
    time.sleep(BLIP_S)
    assert stage.network.dropped()
    stage.network.heal()


def slow_server(stage):
    """The server answers no statement and no login for a few seconds. Its kernel acknowledges them."""
    with stage.store.frozen(stage.server):
        stage.tell("struck")
        time.sleep(SLOW_S)


class Situation(NamedTuple):
    """
    Attributes:
        most_s: the limit for an operation, from when the store is usable.
        blocking_s: the same if the driver blocks gevent. Each caller's dead connection and each connect to a dead host
            then takes its `DEAD_HOST_TIMEOUT_S` in turn.
    """

    strike: Callable[[Stage], None]
    most_s: float
    blocking_s: float


SITUATIONS = {
    "dead_host": Situation(dead_host, 3 * DEAD_HOST_TIMEOUT_S, 8 * DEAD_HOST_TIMEOUT_S),
    "forgotten_connection": Situation(forgotten_connection, 2 * DEAD_HOST_TIMEOUT_S, 4 * DEAD_HOST_TIMEOUT_S),
    "blip": Situation(blip, 2 * DEAD_HOST_TIMEOUT_S, 2 * DEAD_HOST_TIMEOUT_S),
    "slow_server": Situation(slow_server, DEAD_HOST_TIMEOUT_S, DEAD_HOST_TIMEOUT_S),
}


def cell_of(situation, name, ended, usable_at, sessions):
    """Return what a probe has done, beside its limits. All cells apply, but two limits do not hold for all."""
    blocks = FRONTS[name.partition("/")[0]].blocks
    return Cell(
        name,
        seconds=ended["at"] - usable_at,
        most_s=(situation.blocking_s if blocks else situation.most_s) + ROOM_S,
        frozen_s=ended["frozen_s"],
        # Nothing in the process can interrupt such a driver, so only the limit for the operation applies.
        most_frozen_s=math.inf if blocks else ROOM_S,
        sessions=sessions,
        # Only the kernel can end such a driver's wait, and it then sends no close.
        most_sessions=MAX_CONNECTIONS if blocks and situation.strike is blip else 0,
        error=ended["error"],
    )


@pytest.mark.timeout(600)
@pytest.mark.parametrize("situation", SITUATIONS.values(), ids=SITUATIONS)
def test_postgres_timeouts(situation, record_property):
    fronts = []
    for name, front in FRONTS.items():
        if absent := [module for module in front.modules if not find_spec(module)]:
            record_property("left out", f"the front end {name}, which needs {absent[0]}")
        else:
            fronts.append(name)
    assert fronts, "no driver is installed"
    with new_network() as network:
        cells = play(Stage(network), situation, fronts)
        record_property("cells", [tuple(cell) for cell in cells])
        assert [] == [str(cell) for cell in cells if cell.has_failed]


def play(stage, situation, fronts):
    names = [f"{front}/{operation}" for operation in OPERATIONS for front in fronts]
    probes = set_up(stage, fronts, names)

    situation.strike(stage)

    usable_at = stage.tell("usable")
    absent(names, lambda: stage.events("ended"), HANGS_S)
    ended = stage.events("ended")
    stage.tell("exit")
    assert 0 == probes.wait(PATIENCE_S)
    # After an outage, a kernel repeats a close only rarely.
    give_up = time.monotonic() + PATIENCE_S
    while True:
        leaked = stage.leaked()
        cells = [cell_of(situation, name, ended.get(name, HUNG), usable_at, leaked[name]) for name in names]
        if all(cell.sessions <= cell.most_sessions for cell in cells) or time.monotonic() > give_up:
            return cells
        time.sleep(0.5)


def set_up(stage, fronts, names):
    """Start the probes, and return their process when the fault is due."""
    stage.start(stage.holder, "holder", *fronts)
    assert [] == absent(["holder"], lambda: stage.events("ready", stage.holder))
    probes = stage.start(stage.app, *fronts)
    assert [] == absent(names, lambda: stage.events("ready"), PATIENT_S)
    listeners = [f"{front}/listener" for front in fronts]
    assert [] == absent(listeners, lambda: dict(stage.sessions("query LIKE '%LISTEN %'")))
    planned_at = stage.tell("planned", time.monotonic() + LEASE_S / 3)
    assert [] == absent([f"{front}/renewal" for front in fronts], lambda: stage.events("holds"))
    assert set(names) == set(stage.leaked()), "the count misses the sessions of running clients"
    time.sleep(max(0, planned_at - time.monotonic()))
    return probes


def absent(names, look, timeout=PATIENCE_S):
    """Wait until `look` returns all the names. Return those that it does not in time."""
    give_up = time.monotonic() + timeout
    while (missing := sorted(set(names) - set(look()))) and time.monotonic() < give_up:
        time.sleep(0.2)
    return missing

"""
Real processes share the places of real servers, under random kills, pauses, lost answers, restarts and wrong clocks.

The long run ``reservations`` has more faults and other seeds. It repeats each case with half of the processes on the
last release, for which it needs the history of the repository.
"""

import os
import random
import signal
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from itertools import accumulate, product

import pytest

from tests.releases.running import REPOSITORY, check_out
from tests.releases.samples import LAST
from tests.support.faults.link import Link
from tests.support.samples.seeds import SEED
from tests.support.servers.databases import Postgres, Redis
from tests.support.servers.ensemble import Ensemble
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.system

FAULTS = int(os.environ.get("ZKCOORD_RESERVATION_FAULTS", "8"))
FLEETS = ("new", "mixed") if "ZKCOORD_RESERVATION_FAULTS" in os.environ else ("new",)
PLACES, WORKERS, SESSION_S, TTL_S = 2, 4, 2.0, 0.5

#: Writes "ask" before a name's first call, "in" once it has a place, "out" before its release, and then "done". One
#: name in eight has a `ttl`, and never gives its place back. A new process goes on with the name of the killed one.
#: Some names call from several threads at once. "gone" says that `renew` has found no place before the
#: release, and "kept" that it has found one afterwards.
WORKER = f"""
import logging, os, random, sys, time
from concurrent.futures import ThreadPoolExecutor
hosts, worker, log, ahead_s = *sys.argv[1:4], int(sys.argv[4])
time.time = lambda real=time.time: real() + ahead_s
time.time_ns = lambda real=time.time_ns: real() + ahead_s * 10**9
import zkcoord
from zkcoord.recipes import Reservation

assert zkcoord.__file__.startswith(os.getcwd()), zkcoord.__file__
logging.disable(logging.CRITICAL)
zkcoord.configure(hosts, session_timeout={SESSION_S})
key, file = Reservation("/faults/key", places={PLACES}), os.open(log, os.O_WRONLY | os.O_APPEND)

def note(event, token=0, until="inf"):
    os.write(file, f"{{event}} {{name}} {{token}} {{time.monotonic()}} {{until}}\\n".encode())

def repeated(call):
    while True:
        try:
            return call()
        except (zkcoord.ConnectionLostError, zkcoord.AcquireTimeoutError):
            time.sleep(0.01)

def take():
    began = time.monotonic()
    token = key.acquire(name, ttl=ttl, timeout=random.choice([0, 1, None]))
    note("in", token, began + ttl - 0.005 if ttl else "inf")

def renew():
    if not key.renew(name, ttl=ttl, timeout=random.choice([0, 10])):
        note("gone")

own = [line.split() for line in open(log) if line.split()[1].startswith(worker + "-")]
last, number = (own[-1][0], int(own[-1][1].partition("-")[2])) if own else ("done", -1)
while True:
    number += last == "done"
    name, ttl = f"{{worker}}-{{number}}", {TTL_S} if number % 8 == 7 else None
    if last != "out":
        note("ask")
        for _ in range(random.choice([1, 2])):
            with ThreadPoolExecutor() as pool:
                list(pool.map(repeated, [take] * random.choice([1, 1, 2, 3])))
            time.sleep(random.uniform(0, 0.05))
        repeated(renew)
    if number % 8 != 7:
        note("out")
        repeated(lambda: key.release(name, timeout=random.choice([0, 10])))
        if repeated(lambda: key.renew(name, ttl=None)):
            note("kept")
    note(last := "done")
"""


def start_store(kind, stack):
    """Return the links to its servers, the hosts behind them, and what restarts a server."""
    if kind == "ensemble":
        ensemble = stack.enter_context(Ensemble(tick_time_ms=500, sync_limit=5))
        links = [stack.enter_context(Link(member.client_port)) for member in ensemble.members]

        def restart():
            ensemble.leader().kill()
            ensemble.revive()

        return links, ",".join(f"127.0.0.1:{link.port}" for link in links), restart
    server = stack.enter_context(Redis() if kind == "redis" else Postgres())
    link = stack.enter_context(Link(server.port))
    url = "redis://127.0.0.1:{}" if kind == "redis" else "postgresql://postgres@127.0.0.1:{}/postgres"
    return [link], url.format(link.port), lambda: (server.kill(), server.start())


def problems_of(lines):
    """Return what breaks a promise. All processes share the monotonic clock."""
    asked, ends, held, found = {}, {}, defaultdict(list), set()
    for event, name, token, at, until in map(str.split, lines):
        if event == "in":
            held[name, int(token)].append((float(at), float(until)))
        elif event in ("ask", "out"):
            (asked if event == "ask" else ends).setdefault(name, float(at))
        elif event == "kept":
            found.add(f"{name} has a place after its release")
        elif event == "gone" and any(
            float(at) < until for (one, _), times in held.items() if one == name for _, until in times
        ):
            found.add(f"{name} has lost its place")
    places = [
        (name, token, times[0][0], min(ends.get(name, float("inf")), max(until for _, until in times)))
        for (name, token), times in held.items()
    ]
    steps = sorted(step for *_, since, until in places if since < until for step in ((since, 1), (until, -1)))
    found |= {"too many holders"} if max(accumulate(step for _, step in steps)) > PLACES else set()
    for (name, token, since, until), (other, its_token, its_since, _) in product(places, repeat=2):
        if name != other and (token == its_token or (since < asked[other] and token > its_token)):
            found.add(f"{other} has the token {its_token} after {token}")
        if name == other and token != its_token and since < its_since < until:
            found.add(f"{name} has lost its place")
    return found


def test_the_check_finds_each_broken_promise():
    def lines(*places):
        return [f"{event} {name} {token} {at} inf" for name, token, at in places for event in ("ask", "in")]

    assert set() == problems_of(lines(("a", 1, 1), ("b", 2, 2)))
    assert {"too many holders"} == problems_of(lines(("a", 1, 1), ("b", 2, 2), ("c", 3, 3)))
    assert {"b has the token 1 after 2"} == problems_of(lines(("a", 2, 1), ("b", 1, 2)))
    assert {"a has lost its place"} == problems_of(lines(("a", 1, 1), ("a", 2, 2)))
    assert {"a has lost its place"} == problems_of([*lines(("a", 1, 1)), "gone a 0 2 inf"])
    assert set() == problems_of(["ask a 0 1 inf", "in a 1 1 1.5", "gone a 0 2 inf"])
    assert {"a has a place after its release"} == problems_of([*lines(("a", 1, 1)), "kept a 0 2 inf"])


@pytest.mark.parametrize("fleet", FLEETS)
@pytest.mark.parametrize("kind", ["ensemble", "redis", "postgres"])
def test_places_are_never_exceeded_and_tokens_only_rise(kind, fleet, tmp_path, request, hosts_of):
    request.getfixturevalue("zookeeper") if kind == "ensemble" else hosts_of(
        kind
    )  # skips without the program
    draw, log, workers = random.Random(SEED), tmp_path / "log", {}
    log.touch()
    # With ``-c``, a worker imports zkcoord from its working directory.
    sources = [REPOSITORY, check_out(LAST, tmp_path / "release")] if fleet == "mixed" else [REPOSITORY]

    def start(number):
        ahead_s = draw.choice([0, -(10**8), 10**8])
        workers[number] = programs.start(
            [sys.executable, "-c", WORKER, hosts, str(number), log, str(ahead_s)],
            cwd=sources[number % len(sources)],
        )

    def kill(number):
        assert workers[number].poll() is None, "a worker has failed: see stderr"
        workers[number].kill()
        workers[number].wait()

    def pause(number):
        workers[number].send_signal(signal.SIGSTOP)
        time.sleep(draw.uniform(0.1, 1.5 * SESSION_S))
        workers[number].send_signal(signal.SIGCONT)

    def lose_answers(_):
        for link in links:
            link.stall(answers=True)
        time.sleep(draw.uniform(0.05, 0.5))
        for link in links:
            link.restore()

    def until_done_by(count):
        """Wait until so many workers have been through a place again."""
        before = len(log.read_text().splitlines())

        def done():
            new = log.read_text().splitlines()[before:]
            return len({line.split()[1].partition("-")[0] for line in new if line.startswith("done")})

        wait_until(lambda: done() >= count, 4 * PATIENCE_S)

    with ExitStack() as stack:
        links, hosts, restart = start_store(kind, stack)
        stack.callback(lambda: [(one.kill(), one.wait()) for one in workers.values()])
        for number in range(WORKERS):
            start(number)
        until_done_by(WORKERS)
        faults = [lambda number: (kill(number), start(number)), pause, lose_answers, lambda _: restart()]
        for fault in [*faults, *draw.choices(faults, [4, 2, 6, 1], k=FAULTS - len(faults))]:
            time.sleep(draw.uniform(0, 0.2))
            fault(draw.randrange(WORKERS))
            until_done_by(1)
        until_done_by(WORKERS)
        for number in range(WORKERS):
            kill(number)

    assert set() == problems_of(log.read_text().splitlines())

"""What a signal handler raises reaches the program, at every moment of a recipe's call, and the client works on."""

import sys
from collections import deque
from itertools import count

import pytest
from kazoo.client import KazooClient

from tests.support.faults.strikes import Strike
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator, ZkLock, znodes
from zkcoord.recipes import Counter, LeaderElection, update

pytestmark = pytest.mark.timing

CALLS = {
    "counter": lambda client, path: Counter(path, client=client).add(1),
    "update": lambda client, path: update(path, lambda old: b"new", client=client),
    "create": lambda client, path: znodes.create(path, client=client),
    "leader": lambda client, path: LeaderElection(path, client=client).leader(),
    "queue": lambda client, path: ZkLock(path, client=client).queue(),
}


@pytest.fixture(params=["own", "borrowed"])
def client(request, embedded_server):
    if request.param == "own":
        with Coordinator(embedded_server.hosts, session_timeout=30.0) as coordinator:
            yield coordinator
        return
    kazoo = KazooClient(embedded_server.hosts, timeout=30.0)
    kazoo.start(PATIENCE_S)
    with Coordinator(kazoo=kazoo) as coordinator:
        yield coordinator
    kazoo.stop()
    kazoo.close()


@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError])
@pytest.mark.parametrize("name", CALLS)
def test_the_exception_arrives_from_each_moment(client, name, kind, monkeypatch):
    ignored = deque()  # Python itself drops exceptions in finalizers.
    monkeypatch.setattr(sys, "unraisablehook", ignored.append)
    path, lost = f"/interrupts/{id(client)}/{name}-{kind.__name__}", []

    def call():
        CALLS[name](client, path)

    call()
    for moment in count(1):
        ignored.clear()
        strike = Strike(moment, kind=kind)
        has_arrived = strike.run(call)
        if not strike.struck:
            break
        if not has_arrived and not ignored:
            lost += strike.struck

    assert moment > 50
    assert [] == lost
    call()

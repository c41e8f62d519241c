"""`zkcoord history` names the holder of a lock with a kazoo identifier as `zkcoord holders` does."""

import json
import os
import socket

import pytest

from tests.support.waiting import wait_until
from zkcoord import ZkLock, ZkReadWriteLock, compat
from zkcoord._lock.members import printable

pytestmark = pytest.mark.servers("embedded")


def of_compat(kind):
    def acquire(client, path, identifier):
        lock = kind(client, path, identifier)
        lock.acquire()
        return lock.grant

    return acquire


def of_own(make):
    return lambda client, path, name: make(path, client=client, dialect="kazoo", identifier=name).acquire()


KINDS = {
    "compat.Lock": of_compat(compat.Lock),
    "compat.ReadLock": of_compat(compat.ReadLock),
    "compat.WriteLock": of_compat(compat.WriteLock),
    "ZkLock": of_own(ZkLock),
    "ZkReadWriteLock": of_own(lambda *given, **options: ZkReadWriteLock(*given, **options).write),
}

IDENTIFIERS = {
    "name": "web-1",
    "address": "10.0.0.7",
    "escapes": "Zoë\n\x1b[2J",
    "huge": "ö" * 200_000,  # As JSON, it is more than a server accepts.
    "empty": "",
}


@pytest.mark.parametrize("identifier", IDENTIFIERS)
@pytest.mark.parametrize("kind", KINDS)
def test_lost_holder_has_the_name_of_its_listing(zkcoord, make_client, zk, path, kind, identifier):
    grant = KINDS[kind](make_client(), path, IDENTIFIERS[identifier])
    (holder,) = json.loads(zkcoord("holders", path, "--json")[1])

    zk.delete(f"{path}/{grant.name}")
    wait_until(lambda: grant.lost)
    (event,) = wait_until(lambda: json.loads(zkcoord("history", path, "--json")[1]))
    grant.release()

    process = f"{printable(socket.gethostname())}:{os.getpid()}"
    assert (process if identifier == "empty" else f"{holder['label']} on {process}") == event["holder"]


def test_history_and_log_give_the_reason_of_a_hung_holder(zkcoord, coordinator, path, caplog):
    grant = ZkLock(path, client=coordinator, max_check_interval=0.01).acquire()

    wait_until(lambda: "max_check_interval" in zkcoord("history", path, "-o", "table")[1])
    wait_until(lambda: any("grant.lost" in line and "max_check_interval" in line for line in caplog.messages))
    assert not grant.release()

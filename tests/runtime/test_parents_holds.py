"""A forked child never takes its parent's hold for its own, even if both have the same named owner."""

import pytest

from tests.stores.every_store.conftest import hosts_of  # noqa: F401

pytestmark = pytest.mark.servers("embedded")

HEAD = """
import asyncio, os, zkcoord
from zkcoord import recipes

def in_child(function):
    if not (child := os.fork()):
        try:
            print(function(), flush=True)
        except zkcoord.ZkCoordError as error:
            print(type(error).__name__, flush=True)
        os._exit(0)
    os.waitpid(child, 0)
"""

LOCKS = """
def locks(prefix):
    make = lambda kind, **more: getattr(zkcoord, prefix + kind)(f"{ROOT}/{kind}", owner="importer", **more)
    return make("Lock"), make("Semaphore", permits=1), make("ReadWriteLock").write

for lock, twin in zip(locks(os.environ["PREFIX"]), locks("Async" + os.environ["PREFIX"])):
    with lock:
        in_child(lambda: lock.acquire(timeout=1))
        in_child(lambda: asyncio.run(twin.acquire(timeout=1)))
"""


@pytest.mark.timing
@pytest.mark.parametrize(("store", "prefix"), [("zookeeper", "Zk"), ("redis", "Redis"), ("sqlite", "Sql")])
def test_child_waits_for_a_lock_of_the_same_owner(run_script, hosts_of, store, prefix):  # noqa: F811
    printed = run_script(HEAD + LOCKS, ZKCOORD_HOSTS=hosts_of(store), PREFIX=prefix)
    assert ["AcquireTimeoutError"] * 6 == printed.split()


ELECTION = """
def lead():
    with election.lead(timeout=1):
        return "leads"

election = recipes.LeaderElection(ROOT + "/election")
with election.lead(timeout=30):
    in_child(lead)
"""


@pytest.mark.timing
@pytest.mark.parametrize("store", ["zookeeper", "redis", "sqlite"])
def test_child_of_a_leader_waits_as_another_candidate(run_script, hosts_of, store):  # noqa: F811
    assert "AcquireTimeoutError\n" == run_script(HEAD + ELECTION, ZKCOORD_HOSTS=hosts_of(store))

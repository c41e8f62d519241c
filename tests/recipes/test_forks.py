"""A forked child takes nothing away from its parent, and has nothing of it."""

import pytest

from tests.support.plugins.fixtures import RunScript

pytestmark = pytest.mark.servers("embedded")


def test_a_forked_child_leaves_its_parents_member_and_item_alone(run_script: RunScript) -> None:
    printed = run_script("""
import os, sys, threading, warnings
import zkcoord
from zkcoord.recipes import Group, WorkQueue
warnings.simplefilter("ignore", DeprecationWarning)  # of forks and threads
zkcoord.configure(hosts=HOSTS)

def returned():
    # What a child would give back in the background.
    for thread in threading.enumerate():
        if thread.name == "zkcoord-delete":
            thread.join(10)

with Group(ROOT + "/group", "it") as group, WorkQueue(ROOT + "/queue") as queue:
    token = group.members()["it"].token
    queue.put(b"work")
    with queue.claim(timeout=10) as item:
        child = os.fork()
        if not child:
            import atexit
            atexit.register(returned)
            sys.exit(0)
        os.waitpid(child, 0)
    print(queue.size(), token == group.members()["it"].token)
""")
    assert "0 True\n" == printed


def test_a_forked_child_that_waits_for_an_item_is_woken(run_script: RunScript) -> None:
    printed = run_script("""
import os, threading, time, warnings
import zkcoord
from zkcoord.recipes import WorkQueue
from zkcoord.recipes._work_queue import items
warnings.simplefilter("ignore", DeprecationWarning)  # of forks and threads
zkcoord.configure(hosts=HOSTS)
items.RELIST_INTERVAL_S = 600.0

def tell_when_asleep():
    while not any(one.woken._waiting for one in queue._process_state.finder.waiters._claimers_by_group.get("main", ())):
        time.sleep(0.01)
    zkcoord.znodes.create(ROOT + "/asleep")

with WorkQueue(ROOT + "/queue") as queue:
    assert queue.try_claim() is None
    child = os.fork()
    if not child:
        threading.Thread(target=tell_when_asleep).start()
        with queue.claim(timeout=30) as item:
            print(item.data.decode(), flush=True)
        os._exit(0)
    while zkcoord.znodes.get(ROOT + "/asleep") is None:
        time.sleep(0.01)
    queue.put(b"work")
    os.waitpid(child, 0)
""")
    assert "work\n" == printed


def test_a_forked_child_leads_and_owns_nothing_and_may_begin_itself(run_script: RunScript) -> None:
    printed = run_script("""
import os, threading, warnings
import zkcoord
from zkcoord.recipes import LeaderElection, Partitioner
warnings.simplefilter("ignore", DeprecationWarning)  # of forks and threads
zkcoord.configure(hosts=HOSTS)

def begun(run):
    is_in = threading.Event()
    def work(term):
        is_in.set()
        term.lost.wait()
    threading.Thread(target=run, args=(work,)).start()
    is_in.wait()

election, shards = LeaderElection(ROOT + "/election"), Partitioner(ROOT + "/shards", 1, "it")
begun(election.run)
begun(shards.run)
child = os.fork()
if not child:
    try:
        with election.lead(timeout=0):
            print("leads", flush=True)
    except zkcoord.AcquireTimeoutError:
        print("waits", sorted(shards.owned()), election.stop(None), shards.stop(None), flush=True)
    os._exit(0)
os.waitpid(child, 0)
print(sorted(shards.owned()), election.leader().member.pid == os.getpid(), election.stop(), shards.stop())
""")
    assert "waits [] True True\n[0] True True True\n" == printed


def test_forked_children_are_members_of_their_own(run_script: RunScript) -> None:
    """As the workers of a server that loads the application first. They shared a random id, so only one took part."""
    printed = run_script("""
import os, warnings
import zkcoord
from zkcoord.recipes import Partitioner
warnings.simplefilter("ignore", DeprecationWarning)  # of forks and threads
zkcoord.configure(hosts=HOSTS)

shards = Partitioner(ROOT + "/shards", 2)

def work(shard):
    zkcoord.znodes.create(f"{ROOT}/owned/{os.getpid()}")
    while len(zkcoord.znodes.children(ROOT + "/owned")) < 2 and not shard.lost.wait(0.01):
        pass
    shards.stop()

children = [os.fork() or (shards.run(work, timeout=20), os._exit(0)) for _ in range(2)]
print([os.waitpid(child, 0)[1] for child in children])
""")
    assert "[0, 0]\n" == printed


def test_a_forked_child_does_not_wait_for_a_thread_of_its_parent(run_script: RunScript) -> None:
    printed = run_script("""
import os, signal, warnings
import zkcoord
from zkcoord.recipes import ConfigWatch, ServiceInstance, ServiceRegistry
warnings.simplefilter("ignore", DeprecationWarning)  # of forks and threads
zkcoord.configure(hosts=HOSTS)

with ServiceRegistry(ROOT + "/services") as registry, ConfigWatch(ROOT + "/setting") as watch:
    registry.register(ServiceInstance("orders", id="one"))
    with registry._lock, watch._lock:  # as a thread that picks, and one that tells of a change
        child = os.fork()
        if not child:
            signal.alarm(40)  # else it would hang for ever
            print(registry.pick("orders", timeout=30.0).id, watch.get(timeout=30.0).is_there, flush=True)
            os._exit(0)
    print(os.waitpid(child, 0)[1])
""")
    assert "one False\n0\n" == printed


def test_a_forked_child_is_not_the_member_of_a_round_that_its_parent_is(run_script: RunScript) -> None:
    printed = run_script("""
import os, threading, warnings
import zkcoord
from zkcoord.recipes import DoubleBarrier
warnings.simplefilter("ignore", DeprecationWarning)  # of forks and threads
zkcoord.configure(hosts=HOSTS)

barrier, parent = DoubleBarrier(ROOT + "/barrier", 1), os.getpid()
for end in (lambda: None, lambda: 1 / 0):
    try:
        with barrier.inside(timeout=30):
            child = os.fork()
            if child:
                os.waitpid(child, 0)
                print(len(zkcoord.znodes.children(barrier.path)), flush=True)
            else:
                end()
    except Exception as error:
        print(type(error).__name__, flush=True)
    if os.getpid() != parent:
        for thread in threading.enumerate():  # what it would delete in the background
            if thread.name == "zkcoord-delete":
                thread.join(10)
        os._exit(0)
""")
    assert "AlreadyHeldError\n1\nZeroDivisionError\n1\n" == printed


def test_a_process_that_is_not_forked_can_be_given_recipes_that_are_in_use(run_script: RunScript) -> None:
    """By default, `multiprocessing` pickles the arguments of a process."""
    printed = run_script("""
import pickle
import zkcoord
from zkcoord.recipes import (
    ConfigWatch, Counter, Group, OrderNumbers, ServiceInstance, ServiceRegistry, WorkQueue
)
zkcoord.configure(hosts=HOSTS)

counter, numbers = Counter(ROOT + "/counter"), OrderNumbers(ROOT + "/numbers", block=10)
queue, registry = WorkQueue(ROOT + "/queue", max_attempts=1), ServiceRegistry(ROOT + "/services")
group, watch = Group(ROOT + "/group", "it"), ConfigWatch(ROOT + "/setting", parse=int)
counter.add()
numbers.next()
queue.put(b"work")
queue.claim(timeout=10).nack()
registry.register(ServiceInstance("mail", "host-1"))
registry.pick("mail")
group.join()
watch.get()

class Mails(WorkQueue):
    def __init__(self, place):
        super().__init__(ROOT + "/mails/" + place)

given = pickle.loads(pickle.dumps((counter, numbers, queue, registry, group, watch, Mails("here"))))
counter, numbers, queue, registry, group, watch, mails = given
print(counter.add(), numbers.next(), queue.dead()[0].data, registry.pick("mail").address, *group.members())
print(watch.get().is_there, mails.path == ROOT + "/mails/here")
""")
    assert "2 11 b'work' host-1 it\nFalse True\n" == printed

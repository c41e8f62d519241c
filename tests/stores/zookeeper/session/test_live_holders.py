"""A waiter never takes a live holder of its own session for an orphan, whatever the process's list of sessions has."""

import pytest

pytestmark = pytest.mark.servers("embedded")

#: A waiter that has judged the holder's member either waits for it, or has logged that it is an orphan.
CONTEND = """
import logging.handlers, os, sys, threading

def hold(client):
    return zkcoord.ZkLock(ROOT + "/a", client=client, owner="first").acquire(timeout=30)

def contend(grant, client):
    from zkcoord._stores.zookeeper.session.predecessor import PredecessorWatcher
    looked, has_judged = PredecessorWatcher._on_watch_reply, threading.Event()

    def look(*arguments):
        if event := looked(*arguments):
            has_judged.set()
        return event

    PredecessorWatcher._on_watch_reply = look
    logging.getLogger("zkcoord.acquire").addHandler(said := logging.handlers.BufferingHandler(100))
    waiter = zkcoord.ZkLock(ROOT + "/a", client=client, owner="second", timeout=30)
    (thread := threading.Thread(target=lambda: waiter.acquire().release())).start()
    assert has_judged.wait(30)
    was_held = grant.release()
    thread.join()
    zkcoord._runtime.callbacks.wait_logged(30)
    print(was_held, len(said.buffer), flush=True)
"""

EARLIER_HOOK = """
def connect():
    global coordinator
    coordinator = Coordinator(HOSTS, session_timeout=30)
    coordinator.connect(timeout=30)

os.register_at_fork(after_in_child=connect)
import zkcoord
from zkcoord import Coordinator
if not os.fork():
    from zkcoord._stores.zookeeper.session.session import all_sessions
    assert coordinator.session() in all_sessions()
    contend(hold(coordinator), coordinator)
    os._exit(0)
os.wait()
"""

SECOND_IMPORT = """
import kazoo.client, zkcoord
(client := kazoo.client.KazooClient(HOSTS, timeout=30)).start(30)
grant = hold(client)
for name in [name for name in sys.modules if name.partition(".")[0] == "zkcoord"]:
    del sys.modules[name]
import zkcoord
contend(grant, %s)
client.stop()
"""

PROGRAMS = {
    "an earlier fork hook connects": EARLIER_HOOK,
    "a second import has the same coordinator": SECOND_IMPORT % "client",
    "a second import has another coordinator": SECOND_IMPORT % "zkcoord.Coordinator(kazoo=client)",
}


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_holder_keeps_its_lock(run_script, program):
    assert "True 0\n" == run_script(CONTEND + program)

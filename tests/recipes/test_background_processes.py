"""What a fork, an exit and a signal do to an election or partitioner in the background."""

import os

import pytest

from zkcoord import ZkLock

pytestmark = [pytest.mark.servers("embedded"), pytest.mark.skipif(os.name != "posix", reason="it forks")]

HEAD = """
import logging, os, signal, sys, threading, time, warnings
import zkcoord
from zkcoord.recipes import LeaderElection, Partitioner

warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
sys.stderr = sys.stdout
zkcoord.configure(HOSTS + ROOT)
recipe = LeaderElection("/a") if os.environ["KIND"] == "election" else Partitioner("/a", 2)
works = threading.Event()

def work(term):
    works.set()
    term.lost.wait()
"""

each_kind = pytest.mark.parametrize("kind", ["election", "partitioner"])

FORK = """
with recipe.running(work) as ended:
    assert works.wait(30)
    child = os.fork()
    if child:
        os.waitpid(child, 0)
        print("parent ended:", ended.is_set())
if not child:
    works = threading.Event()
    recipe.start(work)
    if os.environ["KIND"] == "election":
        while len(recipe.candidates()) < 2:
            time.sleep(0.01)
    else:
        assert works.wait(30)
    print("child stopped:", recipe.stop(30), flush=True)
"""


@each_kind
def test_a_forked_child_leaves_its_parents_block_alone_and_can_start(run_script, kind):
    assert "child stopped: True\nparent ended: False\n" == run_script(HEAD + FORK, KIND=kind)


@each_kind
def test_an_exit_without_a_stop_releases_in_silence(run_script, kind, coordinator, root):
    program = "recipe.start(lambda term: (works.set(), time.sleep(600)))\nassert works.wait(30)"

    assert "" == run_script(HEAD + program, KIND=kind)
    for path in ("/a", "/a/shard-00000", "/a/shard-00001"):
        if (path == "/a") == (kind == "election"):
            assert () == ZkLock(root + path, client=coordinator).queue()


SIGTERM = """
signal.signal(signal.SIGTERM, lambda *_: recipe.stop())
with recipe.running(work):
    assert works.wait(30)
works.clear()
signal.raise_signal(signal.SIGTERM)
with recipe.running(work) as ended:
    print(ended.wait(30), works.is_set())
"""


def test_sigterm_between_two_blocks_is_not_lost(run_script):
    warning, result = run_script(HEAD + SIGTERM, KIND="election").splitlines()

    assert ("election.ended", "True False") == (warning.partition(":")[0], result)


def test_a_child_that_leaves_its_parents_term_logs_no_end(run_script):
    program = """
logging.basicConfig(format="%(zkcoord_event)s")
logging.getLogger("zkcoord.recipes").setLevel(logging.INFO)
import contextlib
with contextlib.suppress(zkcoord.ForeignProcessError), recipe.lead():
    zkcoord._runtime.callbacks.wait_logged(30)
    sys.stdout.flush()
    if child := os.fork():
        os.waitpid(child, 0)
zkcoord._runtime.callbacks.wait_logged(30)
"""

    assert "election.won\nelection.stepped_down\n" == run_script(HEAD + program, KIND="election")

"""Programs under ``-X lazy_imports=all``. `test_imports` shows that zkcoord's threads import nothing there."""

import os

import pytest

from tests.stores.every_store.conftest import hosts_of  # noqa: F401

pytestmark = pytest.mark.servers("embedded")


@pytest.mark.skipif(not hasattr(os, "fork"), reason="it forks")
@pytest.mark.parametrize("store", ["zookeeper", "redis", "sqlite", "postgres"])
def test_children_that_are_forked_while_a_scheduler_starts_get_locks(run_script, hosts_of, store):  # noqa: F811
    program = """
import os, signal, time
import zkcoord
from zkcoord.recipes import Scheduler, once

zkcoord.configure(os.environ["STORE"])
children = []
with Scheduler(once(f"{ROOT}/job", slot="@yearly")(lambda: None)):
    for number in range(3):
        time.sleep(0.01)
        if not (pid := os.fork()):
            signal.alarm(40)
            with zkcoord.Lock(f"{ROOT}/{number}"):
                os._exit(0)
        children.append(pid)
    print([os.waitpid(pid, 0)[1] for pid in children])
"""
    assert "[0, 0, 0]\n" == run_script(program, STORE=hosts_of(store), PYTHON_LAZY_IMPORTS="all")


def test_imports_of_the_program_and_unused_recipes_stay_lazy(run_script):
    program = """
import sys
sys.set_lazy_imports_filter(lambda importer, name, names: name != "colorsys")
import zkcoord
zkcoord.__version__
has_hooks = "zkcoord._runtime.fork_hooks" in sys.modules
from zkcoord import recipes
zkcoord.RedisLock, recipes.__name__
import colorsys, wave
names = {"colorsys", "wave", "zkcoord._lock.acquire", "zkcoord.recipes.barrier"}
print(has_hooks, sorted(names & sys.modules.keys()))
"""
    printed = run_script(program, PYTHON_LAZY_IMPORTS="all")
    assert "True ['colorsys', 'zkcoord._lock.acquire']\n" == printed


def test_no_filter_is_installed_without_that_option(run_script):
    assert "None\n" == run_script("import sys, zkcoord\nzkcoord.Lock\nprint(sys.get_lazy_imports_filter())")

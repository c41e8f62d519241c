"""Each recipe has a program in ``recipes/``, which runs by itself and stands in the manual word for word."""

import os
import subprocess
import sys

import pytest

from tests.support.doc_pages import SHARED_LOCK, python_blocks
from tests.support.manual import PAGES, REPOSITORY
from zkcoord.recipes.__main__ import listing

FOLDER = REPOSITORY / "recipes"

#: The program of each recipe, and a part of what it prints.
PROGRAMS = {
    "barrier": ("wait_at_a_barrier", "the barrier is open"),
    "config_watch": ("follow_a_setting", "limit: 100"),
    "counter": ("count_and_number", "hits: 1"),
    "group": ("know_the_others", "is mine: True"),
    "leader_election": ("elect_a_leader", "leading with token"),
    "optimistic": ("update_without_a_lock", '["host-1"]'),
    "partitioner": ("share_shards", "working on shard"),
    "run_once": ("run_a_job_once", "billing\nran\ndone"),
    "scheduled": ("call_a_function_once", "first call: sent"),
    "scheduler": ("schedule_a_function", " runs 2"),
    "service_registry": ("register_a_service", "10.0.0.1"),
    "stripes": ("lock_many_keys", "under /examples/customers/"),
    "work_queue": ("share_work", "to: grace\nto: ada"),
    "worker_id": ("number_the_workers", "worker 0 of 16"),
}


def test_each_recipe_has_a_program_that_hides_no_module():
    names = {name for name, _ in PROGRAMS.values()}

    assert {name for name, _ in listing()} == PROGRAMS.keys(), "each recipe needs a row in PROGRAMS, above"
    assert {path.stem for path in FOLDER.glob("[!_]*.py")} == names
    assert set() == names & {path.stem for path in (REPOSITORY / "zkcoord" / "recipes").iterdir()}


def test_manual_shows_each_program():
    shown = {block.code for page in PAGES for block in python_blocks(page)}

    for path in FOLDER.glob("[!_]*.py"):
        assert path.read_text("utf-8") in shown, f"no page of docs/ shows {path.name} word for word"
        assert f"({path.name})" in (FOLDER / "README.md").read_text("utf-8"), "it needs a row there"


@pytest.mark.system
@pytest.mark.parametrize(("name", "prints"), PROGRAMS.values(), ids=list(PROGRAMS))
def test_program_runs(name, prints, hosts, root):
    env = {**os.environ, "ZKCOORD_HOSTS": hosts + root, "PYTHONPATH": str(REPOSITORY)}

    done = subprocess.run(
        [sys.executable, "-W", "error", FOLDER / f"{name}.py"], env=env, capture_output=True, text=True
    )

    assert 0 == done.returncode, done.stderr
    assert prints in done.stdout
    assert SHARED_LOCK not in done.stderr

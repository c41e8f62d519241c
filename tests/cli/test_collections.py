"""A command does not search its imports for garbage. If it lives on, it collects as any program does."""

import json
import subprocess
import sys

import pytest

from tests.support.servers.zookeeper import free_port
from tests.support.subprocesses import cli

pytestmark = pytest.mark.system

PROGRAM = """
import gc, json, sys, weakref
from zkcoord.cli import main

class Cycle:
    def __init__(self):
        self.me = self

def count_until_collected():
    first = weakref.ref(Cycle())
    return next((count for count in range(300_000) if Cycle() and first() is None), None)

def count_collections():
    return sum(generation["collections"] for generation in gc.get_stats())

gc.collect()
gc.set_threshold(int(sys.argv.pop(1)))
usual, before = (gc.get_threshold(), gc.callbacks[:]), count_collections()
assert main() == 0
found = {"at the start": count_collections() - before, "first": count_until_collected()}
found |= {"is as usual": usual == (gc.get_threshold(), gc.callbacks), "next": count_until_collected()}
print(json.dumps(found))
"""


def after_a_command(tmp_path, threshold):
    command = [sys.executable, "-c", PROGRAM, str(threshold), "run", "/a", "--", "true"]
    environment = cli.environment(f"sqlite:///{tmp_path}/locks.db")
    return json.loads(subprocess.check_output(command, env=environment, timeout=cli.END_S))


def test_only_the_first_collection_is_put_off(tmp_path):
    found = after_a_command(tmp_path, 700)
    assert (0, True) == (found["at the start"], found["is as usual"])
    assert found["next"] < 20_000 < found["first"] <= 200_000


def test_collector_that_is_turned_off_stays_off(tmp_path):
    assert {"at the start": 0, "first": None, "is as usual": True, "next": None} == after_a_command(
        tmp_path, 0
    )


EXPORTER = """
import gc, os
from zkcoord.cli import main

usual = gc.get_threshold()
gc.freeze = lambda: os._exit(0 if usual == gc.get_threshold() else 3)
main()
os._exit(4)
"""


def test_the_exporter_collects_as_usual_once_it_serves(tmp_path):
    (tmp_path / "locks.db").touch()
    command = [sys.executable, "-c", EXPORTER, "exporter", "--port", str(free_port())]
    environment = cli.environment(f"sqlite:///{tmp_path}/locks.db")

    assert 0 == subprocess.call(command, env=environment, timeout=cli.END_S)

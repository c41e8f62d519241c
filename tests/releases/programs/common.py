"""What the programs share: the recipes, which the first release has under another name, and the command line."""

import importlib
import importlib.metadata
import importlib.util
import io
import json
import pkgutil
import subprocess
import sys
import time
from contextlib import contextmanager, redirect_stdout
from functools import cache
from pathlib import Path

import zkcoord

PATIENCE_S = 45.0
ZKCOORD = (sys.executable, "-I", str(Path(__file__).parent), "zkcoord")
RECIPES = "zkcoord.recipes" if importlib.util.find_spec("zkcoord.recipes") else "recipes"

recipes = importlib.import_module(RECIPES)


def client():
    return zkcoord.Coordinator.of(None).connect(PATIENCE_S)


def module_names():
    """Yield all modules of the installed packages, also the private ones."""
    for top in sorted({"zkcoord", RECIPES.partition(".")[0]}):
        yield top
        yield from (one.name for one in pkgutil.walk_packages(sys.modules[top].__path__, f"{top}."))


def outcome(function, *arguments):
    """Return the result, or the error as text: one break must not hide the others."""
    try:
        return function(*arguments)
    except Exception as error:
        return f"{type(error).__name__}: {error}"


def wait_until(condition):
    give_up = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < give_up, "waited in vain"
        time.sleep(0.01)


@cache
def entry_point():
    return (
        importlib.metadata.distribution("zkcoord")
        .entry_points.select(group="console_scripts")["zkcoord"]
        .load()
    )


def command(*words):
    """Run a command in this process, which saves its start; return exit code and output."""
    sys.argv = ["zkcoord", *words]
    with redirect_stdout(io.StringIO()) as output:
        return entry_point()(), output.getvalue()


def listing(*words):
    return json.loads(command(*words, "--json")[1] or "null")


def run(*words):
    """Run a command in a process of its own; return exit code and output."""
    done = subprocess.run(
        [*ZKCOORD, *words], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, timeout=PATIENCE_S
    )
    return done.returncode, done.stdout


@contextmanager
def first_line(*words):
    """Start a command that goes on until it is ended."""
    with subprocess.Popen(
        [*ZKCOORD, *words], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process.stdout.readline()
        finally:
            process.terminate()

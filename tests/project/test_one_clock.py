"""The client reads the time only in `_runtime/clock.py`. Virtual time rests on that."""

import ast
import re
from pathlib import Path

import pytest

import zkcoord

PACKAGE = Path(zkcoord.__file__).parent

# The server shares no code with the client. `Recorder(clock=time.monotonic)` is public, and its files hold such times.
OWN_CLOCKS = ("_runtime/clock.py", "_platform.py", "server/", "testing/history.py")

READS = re.compile(
    r"time\.(monotonic|time|perf_counter|clock_gettime|sleep)(_ns)?|(datetime\.)?(datetime|date)\.(now|utcnow|today)"
)


def client_modules():
    assert all((PACKAGE / name).exists() for name in OWN_CLOCKS)
    names = (path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.py"))
    return {name: (PACKAGE / name).read_text("utf-8") for name in names if not name.startswith(OWN_CLOCKS)}


def reads_of(text):
    for node in ast.walk(ast.parse(text)) if re.search(r"import time|from time |import .*date", text) else ():
        if isinstance(node, ast.ImportFrom):
            yield from filter(READS.fullmatch, (f"{node.module}.{one.name}" for one in node.names))
        elif isinstance(node, ast.Attribute) and READS.search(f"time.{node.attr} date.{node.attr}"):
            yield from filter(READS.fullmatch, [ast.unparse(node)])


def test_other_clocks_are_noticed():
    text = "from time import sleep\ntime.monotonic()\nf(datetime.now)\nclock.now()\ntime.thread_time()"
    assert {"time.sleep", "time.monotonic", "datetime.now"} == set(reads_of(text))


@pytest.mark.slow
def test_the_client_has_one_clock():
    found = [(name, read) for name, text in client_modules().items() for read in reads_of(text)]
    assert [] == found, "use clock.now, wall, utc, local or sleep"


def test_the_client_has_one_deadline():
    found = [name for name, text in client_modules().items() if re.search(r"^class Deadline\b", text, re.M)]
    assert ["_runtime/deadline.py"] == found

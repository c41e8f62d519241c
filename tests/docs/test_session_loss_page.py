"""The times in "Losing a lock" and its diagram are those of the simulation, and its fence stops a late write."""

import re
import sys

import pytest

from tests.promises.simulation.simulated.partition import timeline
from tests.promises.simulation.simulated.tolerated import STANDSTILL_S
from tests.support.checks.manual import DOCS, section
from tests.support.servers.databases import Postgres
from tests.support.subprocesses import programs
from tests.support.subprocesses.doc_pages import read_blocks

PAGE = DOCS / "concepts" / "session-loss.md"
SEEDS = range(5)
URL = "postgresql://localhost/shop"


def table(heading):
    """The seconds with which each cell begins, or None, row by row."""
    rows = re.findall(r"(?m)^\| (.*) \|$", section(PAGE, heading))
    found = [[re.match(r"([\d.]+) s", cell) for cell in row.split(" | ")] for row in rows]
    return [[cell and float(cell[1]) for cell in row] for row in found]


@pytest.mark.slow
@pytest.mark.parametrize(("row", "drops"), [(0, False), (0, True), (1, False), (2, True)])
def test_table_and_diagram_show_what_a_partition_does(row, drops):
    timeout_s, *written = table("What a partition does")[1 + row]
    bars = re.findall(rf'id="(\w+)-{row}" x="([\d.]+)"', (DOCS / "images/partition.svg").read_text("utf-8"))
    drawn = {event: (float(x) - 80) / 30 for event, x in bars}

    for seed in SEEDS:
        events = timeline(seed, timeout_s, 15.0, drops=drops)

        assert list(drawn) == list(events)
        assert drawn == pytest.approx(events, abs=1.1)
        assert written == pytest.approx([events.get(each) for each in ("UNCERTAIN", "LOST", "next")], abs=1.1)


@pytest.mark.slow
@pytest.mark.parametrize(("timeout_s", "length_s"), [(20.0, 12.0), (30.0, 15.0)])
def test_advised_timeout_survives_a_partition_despite_a_slow_reconnect(timeout_s, length_s):
    for seed in SEEDS:
        assert ["UNCERTAIN", "HELD"] == list(timeline(seed, timeout_s, length_s, drops=True))


def test_survived_pauses_are_those_that_the_simulation_plays():
    timeouts, pauses = table("Which session timeout")

    assert dict(zip(timeouts[1:], pauses[1:], strict=True)) == STANDSTILL_S


@pytest.fixture(params=["postgresql", "sqlite"])
def example(request):
    (code,) = (block.code for block in read_blocks(PAGE) if URL in block.code)
    if request.param == "sqlite":
        yield code.replace("psycopg", "sqlite3").replace(URL, ":memory:").replace("%s", "?")
    else:
        with Postgres() as server:
            yield code.replace(URL, f"postgresql://postgres@127.0.0.1:{server.port}/postgres")


@pytest.mark.system
def test_fence_rejects_the_late_write(example, hosts, root):
    env = {**programs.environment(), "ZKCOORD_HOSTS": hosts + root}

    done = programs.run([sys.executable, "-W", "error", "-c", example], env=env)

    assert (0, "rejected: a newer holder has written\n") == (done.returncode, done.stdout), done.stderr

"""The times in "Losing a lock" and its diagram are those of the simulation, and its fence stops a late write."""

import re
import sys
import textwrap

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
        code = re.sub(r'db.execute\("SET .*\n', "", code)
        yield code.replace("psycopg", "sqlite3").replace(URL, ":memory:").replace("%s", "?")
    else:
        with Postgres() as server:
            yield code.replace(URL, f"postgresql://postgres@127.0.0.1:{server.port}/postgres")


@pytest.mark.system
def test_fence_rejects_the_late_write(example, hosts, root):
    env = {**programs.environment(), "ZKCOORD_HOSTS": hosts + root}

    done = programs.run([sys.executable, "-W", "error", "-c", example], env=env)

    assert (0, "rejected: a newer holder has written\n") == (done.returncode, done.stdout), done.stderr


#: Follows the page's example. A holder stops inside its transaction, and its lock moves on.
PAUSED_HOLDER = """
paused = db = connect()
with lock as grant:
    raise_fence(grant)
db = connect()
db.execute("SET lock_timeout = '20s'")
db.commit()
sell(lock)
print(db.execute("SELECT count FROM stock").fetchone()[0])
"""


@pytest.mark.system
@pytest.mark.parametrize("example", ["postgresql"], indirect=True)
def test_paused_holder_does_not_block_the_next_one_forever(example, hosts, root):
    example = example.replace("'30s'", "'2s'")
    setup = re.search(r"(?s)db = psycopg.connect.*?db.commit\(\)\n", example)[0]
    connect = f"def connect():\n{textwrap.indent(setup, '    ')}    return db\n"
    env = {**programs.environment(), "ZKCOORD_HOSTS": hosts + root}

    done = programs.run([sys.executable, "-c", example + connect + PAUSED_HOLDER], env=env)

    assert ["2"] == done.stdout.splitlines()[1:], done.stderr


#: Follows the page's example. The first holder is paused before its write, and resumes after the second one has read.
LATE_WRITES = """
lock = ZkLock("/fencing/tea", timeout=30.0)
with lock as first:
    old, old_etag = fence_and_read(first)
with lock as second:
    stock, etag = fence_and_read(second)
    try:
        write(old | {"count": 99}, old_etag)
    except s3.exceptions.ClientError as error:
        print(error.response["Error"]["Code"])
    try:
        fence_and_read(first)
    except RuntimeError as error:
        print(error)
    write(stock | {"count": stock["count"] - 1}, etag)
print(json.load(s3.get_object(**TEA)["Body"])["count"])
"""

MOCK_S3 = """
import boto3, moto

moto.mock_aws().start()
boto3.client("s3").create_bucket(Bucket="shop")
boto3.client("s3").put_object(Bucket="shop", Key="tea.json", Body='{"token": 0, "count": 5}')
"""


@pytest.mark.system
def test_token_in_the_body_rejects_late_writes_to_s3(hosts, root, tmp_path):
    (example,) = (block.code for block in read_blocks(PAGE) if "boto3" in block.code)
    env = {name: value for name, value in programs.environment().items() if not name.startswith("AWS_")}
    env |= {"ZKCOORD_HOSTS": hosts + root, "AWS_EC2_METADATA_DISABLED": "true"}
    env |= dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"), str(tmp_path / "none"))

    done = programs.run([sys.executable, "-c", MOCK_S3 + example + LATE_WRITES], env=env)

    assert ["PreconditionFailed", "a newer holder has written", "3"] == done.stdout.splitlines(), done.stderr

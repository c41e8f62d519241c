"""On MySQL and MariaDB, ``zkcoord jobs`` finds the jobs below a path without reading the slots of the others."""

import json

import pytest

from tests.support.checks.guest import ask, url_of
from tests.support.servers.databases import MariaDb
from zkcoord.cli.app import run
from zkcoord.recipes import once

pytestmark = pytest.mark.system

JOBS = SLOTS = 100
PATHS = ["/a_b/x", "/a-b/x", "/a!%/x", "/a\\b/x", "/ä/x", "/mixed/x", "/mixed/ä", f"/mixed/{'x' * 800}"]


@pytest.fixture(scope="module")
def mysql(started):
    server = started(MariaDb)
    for path in PATHS:
        once(path, slot="first", client=url_of(server, "pymysql", "root"))(lambda: None)()
    # Every other job has a hash as its key, which does not show where its path is.
    rows = (
        f"('{'/#'[job % 2]}c/{job}/lock', '{slot}', '/c/{job}/lock', '{slot}', '', 1, 1)"
        for job in range(JOBS)
        for slot in range(SLOTS)
    )
    ask(server, f"INSERT INTO zkcoord_records VALUES {', '.join(rows)}", "ANALYZE TABLE zkcoord_records")
    return server


def rows_read(server):
    return sum(int(count) for _, count in ask(server, "SHOW GLOBAL STATUS LIKE 'Handler_read%'"))


@pytest.mark.parametrize("root", ["/a_b/x", "/a_b", "/a!%", "/a\\b", "/ä", "/mixed"])
def test_jobs_are_found_without_reading_all_slots(mysql, capsys, root):
    before = rows_read(mysql)
    assert 0 == run(["--hosts", url_of(mysql, "pymysql", "root"), "jobs", "--json", root])

    found = {job["path"] for job in json.loads(capsys.readouterr().out)}
    assert {path for path in PATHS if path.startswith(root)} == found
    assert rows_read(mysql) - before < JOBS * SLOTS / 10

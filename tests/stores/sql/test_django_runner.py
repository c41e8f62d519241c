"""Under Django's test runner, a test that may not use the database does not reach the real one through a lock."""

import sys

import pytest

from tests.support.servers.databases import MariaDb, Postgres
from tests.support.subprocesses import programs

pytestmark = pytest.mark.system

SETTINGS = """
import sys, pymysql
sys.modules["MySQLdb"] = pymysql
DATABASES = {"default": %r}
"""

JOB = """
import zkcoord
from django.db import connection
from zkcoord.recipes import once

zkcoord.configure(client=connection)

@once("/jobs/%(name)s", slot="1000d")
def send():
    return "sent"

@once("/jobs/%(name)s", slot="1000d")
async def send_async():
    return "sent"
"""

TESTS = """
import os
from django.test import SimpleTestCase
from zkcoord import ConfigError, SqlLock
from zkcoord.testing import fake_store
from job import send, send_async

if os.path.exists("connected"):
    SqlLock("/start").acquire().release()

class Tests(SimpleTestCase):
    def test_threads(self):
        for use in send, SqlLock("/a").acquire, SqlLock("/a").queue:
            with self.assertRaisesRegex(ConfigError, "may not use.*fake_store"):
                use()

    async def test_asyncio(self):
        with self.assertRaisesRegex(ConfigError, "may not use.*fake_store"):
            await send_async()

    def test_fake_store(self):
        with fake_store():
            self.assertEqual(send(), "sent")
"""


@pytest.fixture(scope="module", params=[Postgres, MariaDb, None], ids=["postgres", "mariadb", "sqlite"])
def database(request, started):
    if request.param is None:
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}
    own = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
    if request.param is MariaDb:
        own = {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "USER": "root"}
    return own | {"HOST": "127.0.0.1", "PORT": started(request.param).port}


@pytest.mark.parametrize("before", ["unused", "connected"])
def test_a_simple_test_case_leaves_the_real_job_alone(database, tmp_path, before):
    (tmp_path / "settings.py").write_text(SETTINGS % database)
    (tmp_path / "job.py").write_text(JOB % {"name": before})
    (tmp_path / "test_shop.py").write_text(TESTS)
    (tmp_path / before).touch()

    def manage(*arguments):
        return programs.run([sys.executable, "-m", "django", *arguments, "--settings=settings"], cwd=tmp_path)

    tests = manage("test")
    assert (0, True) == (tests.returncode, "Ran 3 tests" in tests.stderr), tests.stderr
    real = manage("shell", "-v0", "-c", "import job; print(job.send())")
    assert "sent\n" == real.stdout, real.stderr

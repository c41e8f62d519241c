"""The page on Flask and SQLAlchemy: its blocks are the files of one application, which works on PostgreSQL."""

import sys
from types import SimpleNamespace

import pytest

from tests.support.servers.databases import Postgres
from tests.support.subprocesses import programs
from tests.support.subprocesses.doc_pages import SHARED_LOCK, read_blocks
from tests.support.waiting import PATIENCE_S, in_thread

pytestmark = pytest.mark.system

WORKER = """
import logging
from concurrent.futures import ThreadPoolExecutor
from bank import create_app
from wsgi import app

assert not logging.getLogger("zkcoord.lease").disabled
urls = ["/accounts/1/deposits/10", "/accounts/1/transfers/2/3", "/accounts/2/transfers/1/1"]
for app in app, create_app():
    with ThreadPoolExecutor(4) as threads:
        codes = threads.map(lambda url: app.test_client().post(url).status_code, urls * 5)
        assert {200} == set(codes)
assert 404 == app.test_client().post("/accounts/1/transfers/9/1").status_code
"""

LOGIN = """
import os
from flask import g
from sqlalchemy import create_engine
from bank.models import Account, db
from wsgi import app

@app.before_request
def log_in():
    g.user = db.session.get(Account, 1)
    with create_engine(os.environ["DATABASE_URL"]).begin() as last_holder:
        last_holder.exec_driver_sql("UPDATE account SET balance = balance + 100")

print(app.test_client().post("/accounts/1/deposits/10").json["balance"])
"""

BUSY = """
import os
from unittest.mock import patch
from sqlalchemy import create_engine
from zkcoord import SqlLock
from wsgi import app

with SqlLock("/bank/accounts/1", owner="another"):
    with patch("bank.views.SqlLock", lambda path, timeout: SqlLock(path, timeout=0.5)):
        print(app.test_client().post("/accounts/1/deposits/10").status_code)

acquire = SqlLock.acquire

def broken(lock, timeout):
    grant = acquire(lock, timeout=timeout)
    with create_engine(os.environ["DATABASE_URL"]).begin() as connection:
        connection.exec_driver_sql("DELETE FROM zkcoord_locks WHERE name = '/bank/accounts/2'")
    return grant

with patch.object(SqlLock, "acquire", broken):
    print(app.test_client().post("/accounts/1/transfers/2/10").status_code)
"""


@pytest.fixture
def bank(tmp_path):
    """The page's files with a first migration, which has not run yet."""

    def python(*words):
        done = programs.run([sys.executable, *words], cwd=tmp_path, env=variables)
        assert 0 == done.returncode, done.stdout + done.stderr
        assert SHARED_LOCK not in done.stderr
        return done.stdout

    def at_once(*words):
        for call in [in_thread(python, *words) for _ in range(2)]:
            call.result(6 * PATIENCE_S)

    with Postgres() as server, server.connect(autocommit=True) as admin:
        url = f"postgresql+psycopg://postgres@127.0.0.1:{server.port}/postgres"
        variables = {**programs.environment(), "DATABASE_URL": url}
        python("-m", "alembic", "init", "migrations")
        (tmp_path / "migrations/env.py").unlink()
        (tmp_path / "bank").mkdir()
        for block in read_blocks(programs.ROOT / "docs/howto/flask.md"):
            with (tmp_path / block.not_run.rpartition(" runs it as ")[2]).open("a") as file:
                file.write(block.code)
        python("-m", "alembic", "revision", "--autogenerate")
        yield SimpleNamespace(python=python, at_once=at_once, execute=admin.execute)


def test_the_application_works(bank):
    def balances():
        return [balance for (balance,) in bank.execute("SELECT balance FROM account ORDER BY id")]

    bank.at_once("wsgi.py")
    bank.execute("INSERT INTO account VALUES (1, 0), (2, 0)")

    bank.at_once("-c", WORKER)
    assert [160, 40] == balances()
    assert "409\n503\n" == bank.python("-c", BUSY)

    bank.at_once("jobs.py")
    assert [159, 39] == balances()

    assert "No new upgrade operations" in bank.python("-m", "alembic", "check")


def test_a_deposit_after_a_login_loses_no_update_thanks_to_the_refresh(bank, tmp_path):
    bank.python("wsgi.py")
    bank.execute("INSERT INTO account VALUES (1, 0)")

    assert "110\n" == bank.python("-c", LOGIN)

    views = tmp_path / "bank/views.py"
    views.write_text(
        views.read_text().replace("db.session.refresh(account)", "db.session.get(Account, number)")
    )
    assert "120\n" == bank.python("-c", LOGIN)  # the last holder's 100 are lost

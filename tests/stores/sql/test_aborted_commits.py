"""After a caught error, PostgreSQL answers a commit with a rollback. That raises, also under a lock without a fence."""

import asyncio
import sys
from contextlib import closing, nullcontext, suppress

import psycopg
import pytest
from sqlalchemy import NullPool, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.support.checks.safe_commits import Bank, releasing
from tests.support.servers.databases import Postgres, Redis
from tests.support.subprocesses import programs
from zkcoord import (
    AsyncRedisLock,
    RedisLock,
    close_connections,
    hold_until_commit,
    hold_until_commit_async,
)

pytestmark = pytest.mark.system

DEPOSIT, DUPLICATE = "UPDATE purse SET coins = 1", "INSERT INTO purse VALUES (1, 0)"

each_ending = pytest.mark.parametrize("has_savepoint", [False, True], ids=["aborted", "savepoint"])


@pytest.fixture
def bank(started):
    made = Bank(started(Postgres))
    made.redis = f"redis://127.0.0.1:{started(Redis).port}"
    yield made
    close_connections()


def expecting(has_savepoint):
    return nullcontext() if has_savepoint else pytest.raises((DBAPIError, psycopg.Error), match="is aborted")


def deposit(connection, has_savepoint):
    connection.execute(text(DEPOSIT))
    with suppress(DBAPIError), connection.begin_nested() if has_savepoint else nullcontext():
        connection.execute(text(DUPLICATE))


@each_ending
@pytest.mark.parametrize("kind", ["session", "connection"])
def test_sqlalchemy(bank, kind, has_savepoint):
    with Session(bank.engine) if kind == "session" else bank.engine.connect() as connection:
        with (
            expecting(has_savepoint),
            hold_until_commit(RedisLock("/a", client=bank.redis), connection) as grant,
        ):
            deposit(connection, has_savepoint)
        assert (has_savepoint, True) == (bank.coins(), grant.is_released)


@each_ending
def test_a_driver(bank, has_savepoint):
    with closing(psycopg.connect(bank.url.replace("+psycopg", ""))) as connection:
        with expecting(has_savepoint), hold_until_commit(RedisLock("/a", client=bank.redis), connection):
            connection.execute(DEPOSIT)
            with suppress(psycopg.Error), connection.transaction() if has_savepoint else nullcontext():
                connection.execute(DUPLICATE)
        assert has_savepoint == bank.coins()


@each_ending
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("kind", ["session", "connection", "release_after_commit"])
def test_asyncio(bank, driver, kind, has_savepoint):
    def release_later(session):
        with releasing(RedisLock("/a", client=bank.redis), session):
            deposit(session, has_savepoint)

    async def main():
        engine = create_async_engine(bank.url.replace("psycopg", driver), poolclass=NullPool)
        async with engine.connect() if kind == "connection" else AsyncSession(engine) as connection:
            if kind == "release_after_commit":
                await connection.run_sync(release_later)
            else:
                async with hold_until_commit_async(AsyncRedisLock("/a", client=bank.redis), connection):
                    await connection.run_sync(deposit, has_savepoint)

    with expecting(has_savepoint):
        asyncio.run(main())
    assert has_savepoint == bank.coins()


ON_DJANGO = f"""
import sys
from contextlib import suppress
import django
from django.conf import settings
from django.db import Error, connection, transaction
from sqlalchemy import make_url
from zkcoord import RedisLock, hold_until_commit

url = make_url(sys.argv[1])
database = dict(NAME=url.database, USER=url.username, HOST=url.host, PORT=url.port)
settings.configure(DATABASES=dict(default=dict(database, ENGINE="django.db.backends.postgresql")))
django.setup()
for gives_up in (False, True):
    try:
        with hold_until_commit(RedisLock("/a", client=sys.argv[2]), connection), connection.cursor() as cursor:
            cursor.execute({DEPOSIT!r})
            with suppress(Error):
                cursor.execute({DUPLICATE!r})
            transaction.set_rollback(gives_up)
        print("quiet")
    except Error as error:
        print("is aborted" in str(error))
"""


def test_django_unless_it_was_told_to_roll_back(bank):
    done = programs.run([sys.executable, "-c", ON_DJANGO, bank.url, bank.redis])
    assert ("True\nquiet\n", "", 0) == (done.stdout, done.stderr, bank.coins())

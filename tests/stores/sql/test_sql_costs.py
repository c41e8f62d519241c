"""What a lock on a new path costs each database, in round trips and rows, and that the shortcuts for it are safe."""

import asyncio
import uuid
from contextlib import closing
from functools import partial

import pytest
import sqlalchemy

from tests.support.checks.guest import ask, new_user, sessions_of, url_of
from tests.support.checks.new_paths import (
    OWNER,
    check_path_is_not_taken_twice,
    check_token_of_a_new_row,
    count_round_trips,
    cycle,
    use,
    with_own_table,
)
from tests.support.servers.databases import MariaDb, PgBouncer, Postgres
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import AsyncSqlLock, SqlLock, close_connections
from zkcoord._stores.leases.backend import WaiterEntry
from zkcoord._stores.sql.backend import SqlBackend

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def postgres(started):
    return started(Postgres)


@pytest.fixture(scope="module")
def mysql(started):
    return started(MariaDb)


@pytest.fixture(params=["pymysql", "mysqldb", "aiomysql"])
def driver(request):
    pytest.importorskip({"mysqldb": "MySQLdb"}.get(request.param, request.param))
    return request.param


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_new_path_takes_two_round_trips_on_postgres(postgres, driver):
    assert 2 == count_round_trips(postgres, driver, "postgres")


def test_new_path_takes_two_round_trips_on_mysql(mysql, driver):
    assert 2 == count_round_trips(mysql, driver, new_user(mysql))


def test_token_of_a_new_row_is_stored_and_above_the_floor(mysql, driver):
    check_token_of_a_new_row(mysql, driver)


def test_path_that_is_new_only_to_this_process_is_not_taken_twice(mysql, driver):
    check_path_is_not_taken_twice(mysql, driver)


def test_users_pymysql_gets_one_statement_at_a_time(mysql):
    async def work(number):
        async with AsyncSqlLock(f"/single/{number}", client=engine, timeout=PATIENCE_S):
            return number

    async def main():
        return await asyncio.gather(*map(work, range(40)))

    engine = sqlalchemy.create_engine(url_of(mysql, "pymysql", "root"))
    assert list(range(40)) == asyncio.run(main())
    with closing(SqlBackend(engine).connect()) as session:
        assert not session.can_batch


@pytest.mark.parametrize(("rows", "most"), [(0, 60), (1, 5), (5, 5)])
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_burst_of_paths_reads_few_rows(postgres, driver, rows, most):
    """The server plans while the table has so many rows. A plan that reads all of it would take 750 for each lock."""
    user = new_user(postgres)
    url, table = with_own_table(url_of(postgres, driver, user))
    for number in range(6):
        use(url, f"/{number}")
    close_connections(PATIENCE_S)
    ask(postgres, f"DELETE FROM {table} WHERE name >= '/{rows}'", f"VACUUM ANALYZE {table}")
    ask(postgres, f"ALTER TABLE {table} SET (autovacuum_enabled = off)")

    backend = SqlBackend(url)
    with closing(backend.connect()) as connection:
        for number in range(500):
            cycle(backend, connection, f"/orders/{number}")
    counts = (
        f"SELECT n_tup_ins, seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = '{table}'"
    )
    wait_until(lambda: not sessions_of(postgres, user) and ask(postgres, counts)[0][0] > 500)
    assert ask(postgres, counts)[0][1] < most * 500


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_nothing_stays_on_the_sessions_of_a_pooler(postgres, started, driver):
    pooler = started(PgBouncer, postgres)
    for number in range(12):
        use(url_of(postgres, driver, "postgres", pooler.port), f"/pooled/{number}")
    left = (
        "SELECT name FROM pg_prepared_statements"
        " UNION SELECT name FROM pg_settings WHERE name IN ('lock_timeout', 'random_page_cost') AND source = 'session'"
    )
    with pooler.connect() as a, pooler.connect() as b, pooler.connect() as c, pooler.connect() as d:
        assert [[]] * 4 == [connection.execute(left).fetchall() for connection in (a, b, c, d)]


def test_only_waiters_behind_the_second_may_rest(postgres):
    backend, path = SqlBackend(url := url_of(postgres, "psycopg", "postgres")), f"/{uuid.uuid4().hex}"
    with SqlLock(path, client=url, timeout=PATIENCE_S, lease=600), closing(backend.connect()) as connection:
        wait = partial(
            backend.acquire,
            connection,
            path,
            lease_s=600.0,
            data="{}",
            waits=True,
            waiter_entry=WaiterEntry(0, 600.0),
        )
        assert [False, False, True, True] == [wait(owner=letter * 32).may_poll_slowly for letter in "abcd"]


@pytest.mark.parametrize("step", ["take", "renew", "renew_many"])
def test_late_statement_does_not_shorten_a_lease_on_mysql(mysql, step):
    """A statement's clock stands still from its start, also while it waits for a table."""
    url, table = with_own_table(url_of(mysql, "pymysql", "root"))
    use(url, "/a")
    backend, read = SqlBackend(url), f"SELECT until FROM {table} WHERE name = '/a'"
    with closing(backend.connect()) as late:
        token = backend.acquire(late, "/a", OWNER, 600.0, "{}", False)
        before = ask(mysql, read)
        late.raw.cursor().execute("SET timestamp = unix_timestamp() - 60")
        if step == "take":
            assert token == backend.acquire(late, "/a", OWNER, 600.0, "{}", False)
        elif step == "renew":
            assert backend.renew(late, "/a", OWNER, 600.0)
        else:
            assert {OWNER} == backend.renew_many(late, {OWNER: "/a"}, 600.0)
    assert ask(mysql, read) >= before

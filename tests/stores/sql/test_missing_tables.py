"""Reading the leader in a database that lacks zkcoord's tables."""

import asyncio
import uuid
from functools import cache

import pytest

from tests.support.checks.guest import ask, url_of
from tests.support.servers.databases import MariaDb, Postgres
from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError, close_connections
from zkcoord.recipes import AsyncLeaderElection, LeaderElection

pytestmark = pytest.mark.system

DRIVERS = {"psycopg": Postgres, "asyncpg": Postgres, "pymysql": MariaDb}

#: A client has at most so many. On MySQL, each finds a table missing by a read that fails.
CONNECTIONS = 8


@pytest.fixture(scope="module")
def server_of(started):
    yield cache(started)
    close_connections()


def failures(server, prefix):
    """Return how many statements have named the tables with this prefix that do not exist."""
    if isinstance(server, Postgres):
        return (server.folder / "log").read_text().count(f'relation "{prefix}')
    sent = [text for (text,) in ask(server, "SELECT argument FROM mysql.general_log")]
    missing = {"locks", "records"} - tables(server, prefix)
    return sum(f"FROM {prefix}zkcoord_{name}" in text for text in sent for name in missing)


def tables(server, prefix):
    rows = ask(server, "SELECT table_name FROM information_schema.tables")
    return {name.removeprefix(f"{prefix}zkcoord_") for (name,) in rows if name.startswith(prefix)}


@pytest.mark.parametrize("driver", DRIVERS)
def test_reads_stop_failing_create_nothing_and_see_new_tables_at_once(server_of, driver):
    server, prefix = server_of(DRIVERS[driver]), f"p{uuid.uuid4().hex[:8]}_"
    is_postgres = isinstance(server, Postgres)
    if not is_postgres:
        ask(server, "SET GLOBAL log_output = 'TABLE', GLOBAL general_log = 1")
    url = f"{url_of(server, driver, 'postgres' if is_postgres else 'root')}?zkcoord_prefix={prefix[:-1]}"

    async def read_together():
        return await asyncio.gather(
            *(AsyncLeaderElection("/e", client=url).leader(timeout=PATIENCE_S) for _ in range(40))
        )

    def check_reads(expected, existing):
        before = failures(server, prefix)
        leaders = [LeaderElection("/e", client=url).leader(timeout=PATIENCE_S) for _ in range(30)]
        assert failures(server, prefix) - before <= (0 if is_postgres else 2 * CONNECTIONS)
        leaders += asyncio.run(read_together())
        assert {expected} == {one and (one.name, one.value) for one in leaders}
        assert existing == tables(server, prefix)

    check_reads(None, set())
    with LeaderElection("/e", client=url, name="a").lead(timeout=PATIENCE_S) as term:
        check_reads(("a", None), {"locks"})
        term.proclaim("here")
        check_reads(("a", "here"), {"locks", "records"})


def test_missing_privilege_on_mysql_is_not_taken_for_a_missing_table(server_of):
    server = server_of(MariaDb)
    with LeaderElection("/e", client=url_of(server, "pymysql", "root")).lead(timeout=PATIENCE_S) as term:
        term.proclaim("here")
        ask(server, "CREATE USER guest@'%'", "GRANT ALL ON shop.zkcoord_locks TO guest@'%'")
        for _ in range(2):
            with pytest.raises(ConfigError, match="zkcoord_records"):
                LeaderElection("/e", client=url_of(server, "pymysql", "guest")).leader(timeout=PATIENCE_S)

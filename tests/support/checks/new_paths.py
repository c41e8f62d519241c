"""SQL locks on paths that have no row yet: their round trips, and the checks that MariaDB and MySQL share."""

import uuid
import warnings
from contextlib import closing

from tests.support.checks.guest import ask, url_of
from tests.support.faults.distant import Distant
from tests.support.waiting import PATIENCE_S
from zkcoord import SqlLock, close_connections
from zkcoord._stores.sql.backend import SqlBackend

OWNER = "o" * 32


def with_own_table(url):
    prefix = f"p{uuid.uuid4().hex[:8]}"
    return f"{url}?zkcoord_prefix={prefix}", f"{prefix}_zkcoord_locks"


def use(url, path):
    with SqlLock(path, client=url, timeout=PATIENCE_S, lease=600) as grant:
        return grant.token


def cycle(backend, connection, path):
    """As `use`, but on one connection and without deadlines, so that nothing is repeated."""
    token = backend.acquire(connection, path, OWNER, 600.0, "{}", False)
    assert backend.release(connection, path, OWNER)
    return token


def count_round_trips(server, driver, user):
    with Distant(server.port, 0.0) as proxy:
        backend = SqlBackend(url := url_of(server, driver, user, proxy.port))
        use(url, "/makes the table")
        close_connections(PATIENCE_S)
        with closing(backend.connect()) as connection:
            for paths in range(10), range(20):  # the first ones prepare statements
                before = proxy.counts().packets
                for _ in paths:
                    cycle(backend, connection, f"/{uuid.uuid4().hex}")
            return (proxy.counts().packets - before) / len(paths)


def check_token_of_a_new_row(mysql, driver):
    url, table = with_own_table(url_of(mysql, driver, "root"))
    floor = use(url, "/makes the table") + 3_600_000_000
    ask(mysql, f"INSERT INTO {table} VALUES ('#floor', {floor}, '', 0, '', '', 0)")
    assert floor + 1 == use(url, "/new")
    assert [(floor + 1,)] == ask(mysql, f"SELECT token FROM {table} WHERE name = '/new'")


def check_path_is_not_taken_twice(mysql, driver):
    url, path = url_of(mysql, driver, "root"), f"/{uuid.uuid4().hex}"
    with warnings.catch_warnings(record=True, action="always") as warned:
        with SqlLock(path, client=mysql.connect, timeout=PATIENCE_S) as first:
            assert SqlLock(path, client=url, owner="another").try_acquire() is None
        assert use(url, path) > first.token
    assert not [warning for warning in warned if "Duplicate" in str(warning.message)]

"""What a lock owes to the other users of a database, as checks that PostgreSQL, MariaDB and MySQL share."""

import time
import uuid
from contextlib import closing, contextmanager, suppress

import pytest

from tests.support.servers.databases import Postgres
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, SqlLock, SqlSemaphore, ZkCoordError, close_connections
from zkcoord.errors import explain
from zkcoord.recipes import RunOnce


def ask(server, *statements, **options):
    """Run statements as the administrator; return the rows of the last."""
    with closing(server.connect(autocommit=True, **options)) as connection:
        cursor = connection.cursor()
        for statement in statements:
            cursor.execute(statement)
        return [tuple(row) for row in cursor.fetchall()] if cursor.description else []


def new_user(server):
    """Make a user with all rights to the usual database; return its name."""
    name = f"u{uuid.uuid4().hex[:12]}"
    if isinstance(server, Postgres):
        ask(server, f"CREATE ROLE {name} LOGIN IN ROLE postgres")
    else:
        ask(server, f"CREATE USER {name}@'%'", f"GRANT ALL ON shop.* TO {name}@'%'")
    return name


def url_of(server, driver, user, port=None):
    kind, database = ("postgresql", "postgres") if isinstance(server, Postgres) else ("mysql", "shop")
    return f"{kind}+{driver}://{user}@127.0.0.1:{port or server.port}/{database}"


def sessions_of(server, user):
    if isinstance(server, Postgres):
        return ask(server, f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{user}'")[0][0]
    return sum(row[1] == user for row in ask(server, "SHOW PROCESSLIST"))


@contextmanager
def locked_table(server):
    with closing(server.connect()) as connection:
        is_postgres = isinstance(server, Postgres)
        connection.cursor().execute(
            "LOCK TABLE zkcoord_locks" if is_postgres else "LOCK TABLES zkcoord_locks READ"
        )
        yield


def check_eight_connections(server, url, user, obstacle, cause, seconds=4.0):
    """Many impatient callers and some holders meet an obstacle. It is named, and they leave no session behind."""
    path = f"/{uuid.uuid4().hex}"
    held = [
        SqlLock(f"{path}/held/{n}", client=url, lease=3 + n, timeout=PATIENCE_S).acquire() for n in range(3)
    ]

    def knock(number):
        errors = []
        while time.monotonic() < end or (not is_named(errors) and time.monotonic() < end + PATIENCE_S):
            name = f"{path}/{uuid.uuid4().hex}"
            lock = SqlLock(name, client=url) if number % 2 else SqlSemaphore(name, permits=2, client=url)
            with pytest.raises(ZkCoordError) as caught:
                lock.acquire(timeout=0.2 * (1 + number % 3))
            errors.append(explain(caught.value))
        return errors

    def is_named(errors):
        return any(cause in error for error in errors)

    with obstacle:
        most, end = 0, time.monotonic() + seconds
        callers = [in_thread(knock, number) for number in range(10)]
        while not all(caller.done() for caller in callers):
            most = max(most, sessions_of(server, user))
        assert all(is_named(caller.result()) for caller in callers)
    assert 0 < most <= 8
    for grant in held:
        with suppress(ZkCoordError):
            grant.release()
    assert SqlLock(path, client=url, timeout=PATIENCE_S).acquire().release()
    held[0]._renewer.leases.clear()  # or the failed acquires are dropped during later tests
    wait_until(lambda: close_connections() and not sessions_of(server, user))


def check_rights_at_once(server, url):
    """What the first error says is all that locks, semaphores and jobs need."""
    with pytest.raises(ConfigError, match="ask the administrator") as caught:
        SqlLock("/a", client=url).acquire(timeout=PATIENCE_S)
    ask(server, *str(caught.value).partition("to run: ")[2].splitlines())
    close_connections()  # MySQL reads the rights to a database at the login
    assert SqlLock("/a", client=url).acquire(timeout=PATIENCE_S).release()
    assert SqlSemaphore("/b", permits=2, client=url).acquire(timeout=PATIENCE_S).release()
    assert RunOnce("/c", client=url).run(id, slot="day").ran

"""Django with the pools of django-db-geventpool and django-db-connection-pool, each in a process of its own."""

import json
import re
import sys
from functools import cache

import pytest

from tests.support.servers.databases import MariaDb, Postgres
from tests.support.subprocesses import programs

pytestmark = pytest.mark.system

GEVENT = "django_db_geventpool.backends.postgresql_psycopg3"
POSTGRES, MYSQL = "dj_db_conn_pool.backends.postgresql", "dj_db_conn_pool.backends.mysql"

#: With a project's own subclass, the lock needs a URL.
each_setup = pytest.mark.parametrize(
    ("backend", "client"),
    [
        *((backend, client) for backend in (GEVENT, POSTGRES, MYSQL) for client in ("connection", "url")),
        *((f"own {backend}", "url") for backend in (GEVENT, POSTGRES)),
    ],
)


@pytest.fixture(scope="module")
def site(started):
    """``site(backend, function, *arguments)`` returns the result of a function of `django_pool_site`."""
    server_of = cache(started)

    def call(backend, *words):
        port = server_of(MariaDb if backend == MYSQL else Postgres).port
        done = programs.run(
            [sys.executable, "-m", "tests.stores.sql.django_pool_site", backend, str(port), *words]
        )
        assert 0 == done.returncode, done.stderr
        return json.loads(done.stdout)

    return call


@each_setup
def test_locks_need_no_connection_of_the_pool(site, backend, client):
    assert 6 == site(backend, "requests_fill_the_pool", client)


@each_setup
@pytest.mark.parametrize("place", ["outside", "inside"])
def test_transaction_does_not_commit_after_its_lock_is_lost(site, backend, client, place):
    assert ["lost", 0] == site(backend, "lock_is_lost_before_the_commit", client, place)


@pytest.mark.parametrize(
    ("backend", "obstacle", "place", "error"),
    [
        *(
            (backend, "rights", place, "ConfigError: .*GRANT SELECT, UPDATE ON")
            for backend in (POSTGRES, MYSQL)
            for place in ("outside", "inside")
        ),
        (POSTGRES, "read-only", "outside", "none"),
        (POSTGRES, "failed", "outside", "InternalError: current transaction is aborted"),
        (MYSQL, "locked tables", "outside", "OperationalError: .*LOCK TABLES"),
    ],
)
def test_writer_that_cannot_lock_the_row_gets_an_error(site, backend, obstacle, place, error):
    outcome, orders = site(backend, "transaction_cannot_fence", obstacle, place)
    assert re.match(error, outcome)
    assert 0 == orders


def test_fences_leave_no_savepoints(site):
    assert 1 == site(POSTGRES, "transaction_ids_after_many_fences")


@pytest.mark.parametrize("backend", [GEVENT, f"own {GEVENT}"])
def test_pool_keeps_its_size_if_a_lock_is_the_first_use(site, backend):
    assert 2 == site(backend, "lock_is_the_first_use")


def test_geventpool_with_a_function_to_connect_still_gives_locks(site):
    assert site(GEVENT, "pool_has_a_function_to_connect")


def test_lent_connection_of_a_subclass_is_still_refused(site):
    """Its wrapper would hide the lock's autocommit from the driver, so that no other client would see the lock."""
    assert "not of sqlalchemy" in site(f"own {POSTGRES}", "lock_is_the_first_use")

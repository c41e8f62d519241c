"""The application's transactions use all server connections of pgbouncer. Errors name it, and their remedy works."""

import json
import uuid
from contextlib import ExitStack, closing, contextmanager

import pytest

from tests.support.servers.databases import PgBouncer, Postgres
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConnectionLostError, GrantLostError, SqlLock, SqlSemaphore
from zkcoord.cli.common import exit_codes
from zkcoord.errors import explain

pytestmark = pytest.mark.timing

REMEDY = "an entry of their own in pgbouncer's [databases]"


@pytest.fixture(scope="module")
def postgres(started):
    return started(Postgres)


@pytest.fixture(scope="module")
def pooler(started, postgres):
    return started(PgBouncer, postgres)


def new_url(server, driver="psycopg", entry="postgres"):
    """Return a URL for which this process has no connection yet."""
    return f"postgresql+{driver}://u{uuid.uuid4().hex}@127.0.0.1:{server.port}/{entry}"


@contextmanager
def full(pooler):
    with ExitStack() as stack:
        for _ in range(4):
            stack.enter_context(closing(pooler.connect())).execute("SELECT 1")
        yield


def check_blame(text):
    assert (True, False) == (REMEDY in " ".join(text.split()), "pg_locks" in text), text


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("is_connected", [False, True])
def test_acquire(pooler, path, driver, is_connected):
    url = new_url(pooler, driver)
    locks = SqlLock(path, client=url), SqlSemaphore(f"{path}s", permits=1, client=url)
    if is_connected:
        assert locks[0].acquire(timeout=PATIENCE_S).release()
    with full(pooler):
        for lock in locks:
            with pytest.raises(ConnectionLostError) as caught:
                lock.acquire(timeout=1.5)
            check_blame(explain(caught.value))


def test_holder_loses_its_lock_unless_it_follows_the_advice(pooler, path):
    shared = SqlLock(path, client=new_url(pooler), lease=4).acquire(timeout=PATIENCE_S)
    with SqlLock(f"{path}2", client=new_url(pooler, entry="locks"), lease=4) as apart, full(pooler):
        began = apart._lease.lease_began_at
        assert shared.lost.wait(PATIENCE_S)
        wait_until(lambda: apart._lease.lease_began_at > began + 4)
    with pytest.raises(GrantLostError) as caught:
        shared.check()
    check_blame(explain(caught.value))
    shared.release()


def test_doctor(pooler, zkcoord):
    findings = json.loads(zkcoord("doctor", "--hosts", new_url(pooler), "--json")[1])
    check_blame(next(one["text"] for one in findings if one["check"] == "pooler"))
    with full(pooler):
        code, _, err = zkcoord("doctor", "--hosts", new_url(pooler), "--timeout", "2")
    assert exit_codes.UNAVAILABLE == code
    check_blame(err)

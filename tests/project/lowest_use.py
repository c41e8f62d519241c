"""A user's tests, which need each dependency. `lowest` runs them."""

import os
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection

import kept_by_connections
import kept_by_sessions
import pytest
from celery import Celery
from celery.contrib.testing.worker import start_worker
from kept_by_connections import connection as connection
from kept_by_sessions import session as session
from sqlalchemy import create_engine

from zkcoord import Coordinator, RedisLock, SqlLock, ZkLock
from zkcoord.celery import UniqueTask
from zkcoord.otel import instrument
from zkcoord.recipes import Reservation
from zkcoord.testing import expire

pytestmark = pytest.mark.usefixtures("zk_default")

ZKCOORD = sys.executable, "-m", "zkcoord"


@pytest.fixture
def engine(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    yield engine
    engine.dispose()


@pytest.fixture
def lock(tmp_path):
    return lambda name="a", **options: ZkLock(f"/{tmp_path.name}/{name}", **options)


class TestSessions(kept_by_sessions.Checks):
    pass


class TestConnections(kept_by_connections.Checks):
    pass


def test_locks_on_each_store(tmp_path):
    instrument(Coordinator.of())
    for kind, client in (
        (ZkLock, None),
        (RedisLock, os.environ["REDIS"]),
        (SqlLock, f"sqlite:///{tmp_path}/db"),
    ):
        other = kind("/a", client=client, owner="other")
        with kind("/a", client=client, timeout=30):
            assert other.try_acquire(timeout=1) is None
        assert other.acquire(timeout=30).release()


def test_loss_is_logged(zk_coordinator, caplog):
    grant = ZkLock("/a", client=zk_coordinator).acquire(timeout=30)
    expire(zk_coordinator.client)
    assert grant.lost.wait(30)
    grant.release()
    zk_coordinator.close()
    assert any("lost" in one and "/a" in one for one in caplog.messages)


@pytest.mark.parametrize(
    "words", ["locks", "tree", "holders|/held", "run|--slot|* * * * *|/job|--|echo|held"]
)
def test_commands(words):
    with ZkLock("/held", label="held", timeout=30):
        assert b"held" in subprocess.check_output([*ZKCOORD, *words.split("|")], timeout=90)


def test_exporter():
    command = [*ZKCOORD, "exporter", "--port", os.environ["PORT"]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as exporter:
        try:
            assert b"/metrics" in exporter.stdout.readline()
            with closing(HTTPConnection("127.0.0.1", int(os.environ["PORT"]), timeout=30)) as connection:
                connection.request("GET", "/metrics")
                assert b"zkcoord_up 1" in connection.getresponse().read()
        finally:
            exporter.terminate()


def test_a_unique_task_is_queued_once_and_frees_its_place():
    """It comes last, since a worker sets up the logging."""
    app = Celery(broker="memory://", backend="cache+memory://")
    options = {"unique": "/reports/{n}", "unique_ttl": 600, "unique_until": "end"}
    build = app.task(base=UniqueTask, name="build", **options)(report)
    first, second = build.delay(7), build.delay(7)
    assert (False, True, first.id) == (first.is_duplicate, second.is_duplicate, second.id)

    with start_worker(app, perform_ping_check=False, shutdown_timeout=30):
        assert 7 == second.get(30)

    assert () == Reservation("/reports/7/build").holders()


def report(n):
    return n

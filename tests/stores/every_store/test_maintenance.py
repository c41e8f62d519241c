"""Real servers that answer, but refuse writes: what the section on maintenance in the manual says."""

import shlex
import socket
from contextlib import contextmanager

import pytest

from tests.support.checks.guest import ask, new_user, url_of
from tests.support.checks.manual import REPOSITORY
from tests.support.servers.databases import MariaDb, Postgres, Redis
from tests.support.subprocesses import cli
from tests.support.subprocesses.doc_pages import read_blocks
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConnectionLostError
from zkcoord._stores.choose import lock_for, store_for
from zkcoord.recipes import Outcome, RunOnce

pytestmark = pytest.mark.system


@contextmanager
def as_replica(server):
    with server.client() as admin, socket.create_server(("127.0.0.1", 0)) as silent_master:
        admin.replicaof(*silent_master.getsockname())
        yield
        admin.replicaof("NO", "ONE")


@contextmanager
def read_only_postgres(server):
    def switch(value):
        ask(server, f"ALTER SYSTEM SET default_transaction_read_only = {value}", "SELECT pg_reload_conf()")
        wait_until(lambda: [(value,)] == ask(server, "SHOW default_transaction_read_only"))

    switch("on")
    yield
    switch("off")


@contextmanager
def read_only_mariadb(server):
    ask(server, "SET GLOBAL read_only = ON")
    yield
    ask(server, "SET GLOBAL read_only = OFF")


WINDOWS = {Redis: as_replica, Postgres: read_only_postgres, MariaDb: read_only_mariadb}


@pytest.fixture(scope="module", params=WINDOWS)
def server(request, started):
    return started(request.param)


@pytest.fixture
def window(server):
    return WINDOWS[type(server)](server)


@pytest.fixture(autouse=True)
def url(server, use):
    if isinstance(server, Redis):
        return use(f"redis://127.0.0.1:{server.port}")
    if isinstance(server, Postgres):
        return use(url_of(server, "psycopg", "postgres"))
    return use(url_of(server, "pymysql", new_user(server)))  # read_only does not stop root


def test_steps_for_a_planned_window(zkcoord, url, window):
    (steps,) = (
        one.code for one in read_blocks(REPOSITORY / "docs/howto/operate-sql.md") if "pause" in one.code
    )
    pause, locks, doctor, resume = (shlex.split(line)[2:] for line in steps.splitlines() if line[0] == "$")
    job = RunOnce("/cron/backup", client=url)

    def while_it_runs(_):
        assert 0 == zkcoord(*pause)[0]
        assert job.path in zkcoord(*locks)[1]

    assert job.run(while_it_runs, slot="first").ran
    assert job.path not in zkcoord(*locks)[1]
    assert Outcome.PAUSED is job.run(id).outcome
    with window:
        assert 1 == zkcoord(*doctor)[0]
    assert (0, 0) == (zkcoord(*doctor)[0], zkcoord(*resume)[0])
    assert job.run(id, slot="third").ran


@pytest.mark.timing
def test_refused_writes_are_an_outage_that_run_waits_through(url, window, spawn, path):
    lock = lock_for(path, client=url)
    lock.acquire(timeout=PATIENCE_S).release()
    failed_at = store_for(url, path).last_outage_at
    with window:
        patient = spawn(url, "run", "--timeout", "2", path, "--", "true")
        limited = spawn(url, "run", "--wait", "3", path, "--", "true")
        with pytest.raises(ConnectionLostError) as caught:
            lock.acquire(timeout=2)
        assert (69, None) == (cli.finish(limited)[0], patient.poll())

    assert not caught.value.is_passing_refusal
    assert failed_at < store_for(url, path).last_outage_at
    assert 0 == cli.finish(patient)[0]

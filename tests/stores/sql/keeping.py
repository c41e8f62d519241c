"""Fixtures for the tests of locks that SQLAlchemy keeps."""

import sys

import pytest
from sqlalchemy import create_engine

import zkcoord
from tests.support.servers.databases import MariaDb, Postgres, Redis
from tests.support.waiting import PATIENCE_S

each_store = pytest.mark.parametrize("lock", ["Zk", "Redis", "Sql"], indirect=True)
each_server = pytest.mark.parametrize("engine", ["postgres", "mariadb"], indirect=True)
on_sqlite = pytest.mark.parametrize("engine", ["sqlite"], indirect=True)


@pytest.fixture(scope="module")
def servers(started):
    class Servers(dict):
        def __missing__(self, kind):
            return self.setdefault(kind, started(kind))

    return Servers()


@pytest.fixture
def engine(request, servers, tmp_path):
    """On PostgreSQL, unless the test says otherwise."""
    kind = getattr(request, "param", "postgres")
    if kind == "sqlite":
        engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    elif kind == "mariadb":
        url = f"mysql+pymysql://root@127.0.0.1:{servers[MariaDb].port}/shop"
        engine = create_engine(url, isolation_level="READ COMMITTED")
    else:
        engine = create_engine(
            f"postgresql+psycopg://postgres:hush@127.0.0.1:{servers[Postgres].port}/postgres"
        )
    yield engine
    zkcoord.close_connections()
    engine.dispose()


@pytest.fixture
def lock(request, engine, servers, root, coordinator):
    """Makes locks, on ZooKeeper unless the test says otherwise."""
    kind = getattr(request, "param", "Zk")
    client = {"Zk": coordinator, "Sql": engine}.get(kind) or f"redis://127.0.0.1:{servers[Redis].port}"

    def make(name="a", form="{}Lock", **options):
        patience = {} if kind == "Zk" else {"lease": PATIENCE_S}
        return getattr(zkcoord, form.format(kind))(f"{root}/{name}", client=client, **patience | options)

    return make


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr("zkcoord._lock.database.waits.MAX_WAIT_S", 0.5)


def lose(grant):
    grant._hold.limit_at = 0.0  # as at the end of `max_hold`


def calls_of(work):
    """Only this thread's. cProfile would also count those of the embedded server."""
    events = []
    sys.setprofile(lambda _, kind, __: events.append(kind))
    try:
        work()
    finally:
        sys.setprofile(None)
    return events.count("call") + events.count("c_call")

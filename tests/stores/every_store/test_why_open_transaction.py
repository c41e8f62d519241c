"""``zkcoord why`` names the transaction that keeps a lock after its lease."""

import json
import uuid
from contextlib import closing

import pytest
import sqlalchemy

from tests.support.servers.databases import Postgres
from tests.support.waiting import wait_until
from zkcoord._stores.sql.backend import SqlBackend
from zkcoord._stores.sql.open_transactions import find_open_transaction
from zkcoord._stores.sql.url import engine_of

on_postgres = pytest.mark.parametrize("url", ["postgres"], indirect=True)
on_both = pytest.mark.parametrize(
    "url", ["postgres", pytest.param("mariadb", marks=pytest.mark.system)], indirect=True
)


class Holder:
    """A holder that nothing renews, and the connection of its transaction."""

    def __init__(self, store, own, db, path):
        self.store, self.own, self.db, self.path, self.id = store, own, db, path, uuid.uuid4().hex
        data = json.dumps({"v": 1, "host": "web-1", "pid": 7})
        wait_until(lambda: isinstance(store.acquire(own, path, self.id, 600, data, False), int))
        self.token = store.holder(own, path)[0]

    def fence(self):
        assert self.store.fence(self.db, self.path, self.id, self.token)

    def expire(self):
        self.own.rows(f"UPDATE {self.store.prefix}zkcoord_locks SET until = 1 WHERE owner = '{self.id}'")


@pytest.fixture
def holder(url, path, use):
    store = SqlBackend(use(f"{url}?zkcoord_prefix=fenced"))
    engine = sqlalchemy.create_engine(engine_of(url).url, poolclass=sqlalchemy.NullPool)
    with closing(store.connect()) as own, engine.connect() as db, db.begin():
        yield Holder(store, own, db, path)


@pytest.fixture
def why(zkcoord, path):
    def steps(*options):
        code, out, _ = zkcoord("why", path, "--json", *options)
        assert 0 == code
        return [(step["holder"]["host"], step["open_transaction"]) for step in json.loads(out)]

    return steps


@on_both
def test_the_transaction_is_named_while_it_is_open(holder, why, zkcoord, path):
    assert [("web-1", False)] == why()
    holder.expire()
    assert [] == why()
    holder.fence()
    assert [("web-1", True)] == why()
    said = " ".join(zkcoord("why", path)[2].split())
    assert f"an open transaction keeps {path}, although the lease of web-1:7" in said
    assert "nobody holds" not in said
    holder.db.rollback()
    assert [] == why()


@on_postgres
@pytest.mark.parametrize("is_in_savepoint", [False, True])
@pytest.mark.parametrize("then", ["renewed with others", "renewed", "released"])
def test_it_is_found_whatever_has_followed_the_fence(holder, why, path, then, is_in_savepoint):
    if is_in_savepoint:
        holder.db.begin_nested()
    holder.fence()
    if then == "released":
        assert holder.store.release(holder.own, path, holder.id)
    elif then == "renewed":
        assert holder.store.renew(holder.own, path, holder.id, 600)
    else:
        assert holder.store.renew_many(holder.own, {holder.id: path}, 600)
    holder.expire()
    assert [("web-1", True)] == why()
    if then == "renewed with others":  # a multixact's id is no proof
        assert find_open_transaction(holder.own, path).backend_pid is None
    holder.db.commit()
    assert [] == why()


@pytest.mark.system
@pytest.mark.parametrize("table", ["orders", "zkcoord_locks"])
def test_a_multixact_with_the_id_of_an_old_fence_blames_no_session(table):
    with Postgres() as server, server.connect() as innocent, server.connect() as db:
        store = SqlBackend(f"postgresql://postgres@127.0.0.1:{server.port}/postgres")
        with closing(store.connect()) as own:
            dead, _ = (Holder(store, own, db, path) for path in ("/dead", "/other"))
            dead.expire()
            db.execute("CREATE TABLE orders AS SELECT '/other' AS name")
            dead.fence()
            (old_id,) = db.execute("SELECT txid_current()").fetchone()
            db.commit()
            row = f"FROM {table} WHERE name = '/other' FOR KEY SHARE"
            innocent.execute(f"SELECT {row}")
            db.autocommit = True
            db.execute(f"DO $$ BEGIN FOR i IN 0..{old_id} LOOP PERFORM {row}; COMMIT; END LOOP; END $$")
            assert find_open_transaction(own, "/dead") is None


@on_postgres
def test_an_acquire_that_waits_for_its_commit_is_no_fence(holder, why):
    holder.expire()
    for statement in "SELECT FROM {} WHERE {} FOR UPDATE", "UPDATE {} SET until = 2 WHERE {}":
        holder.db.exec_driver_sql(statement.format("fenced_zkcoord_locks", f"owner = '{holder.id}'"))
    assert [] == why()


@on_postgres
def test_a_session_that_may_lock_no_row_learns_whom_to_end(holder, url, zkcoord, path):
    holder.fence()
    holder.expire()
    reader = f"{url}?zkcoord_prefix=fenced&options=-cdefault_transaction_read_only%3Don"
    pid = holder.db.exec_driver_sql("SELECT pg_backend_pid()").scalar()
    assert f"pg_terminate_backend({pid})" in zkcoord("why", path, "--hosts", reader)[2]


@pytest.mark.system
@pytest.mark.parametrize("url", ["mariadb"], indirect=True)
def test_a_refused_probe_is_no_error(holder, url, why):
    holder.expire()
    holder.fence()
    assert [] == why("--hosts", f"{url}?zkcoord_prefix=fenced&init_command=SET+SESSION+TRANSACTION+READ+ONLY")

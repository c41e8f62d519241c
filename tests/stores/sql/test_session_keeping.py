"""A plain lock under which a session of SQLAlchemy has changed something lasts until that transaction ends."""

import asyncio
import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from uuid import uuid4

import pytest
from kazoo.client import KazooClient
from sqlalchemy import Connection, event, exc, func, orm, select, text, util
from sqlalchemy.dialects import postgresql
from sqlalchemy.engine.default import DefaultExecutionContext
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import zkcoord
from tests.stores.sql.keeping import calls_of, each_server, each_store, lose, on_sqlite
from tests.stores.sql.keeping import engine as engine
from tests.stores.sql.keeping import impatient as impatient
from tests.stores.sql.keeping import lock as lock
from tests.stores.sql.keeping import servers as servers
from tests.support.checks import kept_by_sessions
from tests.support.checks.kept_by_sessions import Wallet, coins, deposit, flush, is_held, on_thread
from tests.support.checks.kept_by_sessions import session as session
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireTimeoutError, ConfigError, GrantLostError, compat, hold_until_commit
from zkcoord._lock.database.sqlalchemy import hooks
from zkcoord._lock.shared_thread import AppRequest
from zkcoord._runtime import clock, private_names
from zkcoord.recipes import LeaderElection, RunOnce

pytestmark = [pytest.mark.system, pytest.mark.servers("embedded")]

#: The note of each error that a kept lock may have caused.
CAUSE = "stays held until the commit, rollback or close of the session"


def under(lock, session, work=deposit):
    with lock as grant:
        work(session)
    return grant


# --- who keeps what


class TestChanges(kept_by_sessions.Checks):
    pass


@each_store
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_an_async_session_keeps_the_lock(engine, session, lock, driver):
    async def main():
        own = create_async_engine(engine.url.set(drivername=f"postgresql+{driver}"))
        async with AsyncSession(own) as session, session.begin():
            for _ in range(2):
                async with lock(form="Async{}Lock", reentrant=False, timeout=PATIENCE_S):
                    await session.run_sync(flush)
            assert await lock(form="Async{}Lock").queue()
        assert not await lock(form="Async{}Lock").queue()
        await own.dispose()

    asyncio.run(main())

    assert 2 == coins(engine)


@each_store
def test_a_plain_session_in_a_coroutine_keeps_the_lock(engine, session, lock):
    async def main():
        async with lock(form="Async{}Lock"):
            deposit(session)
        assert await lock(form="Async{}Lock").queue()
        session.commit()

    asyncio.run(main())

    wait_until(lambda: not is_held(lock()))


def test_only_the_locks_around_a_write_are_kept(session, lock):
    with lock("outer"):
        under(lock("before"), session, lambda session: session.get(Wallet, 1))
        under(lock("around"), session, flush)
        under(lock("after"), session, lambda session: session.scalar(select(func.now())))

    assert ["outer", "around"] == [
        name for name in ("outer", "before", "around", "after") if is_held(lock(name))
    ]


@pytest.mark.parametrize("engine", ["postgres", "mariadb", "sqlite"], indirect=True)
def test_ddl_keeps_the_lock_only_if_it_needs_a_commit(engine, session, lock):
    under(lock(), session, lambda session: session.execute(text("CREATE INDEX by_coins ON wallet (coins)")))

    assert (engine.name == "postgresql") == is_held(lock())


@pytest.mark.parametrize("form", ["pages", "two statements"])
def test_a_batch_whose_last_statement_finds_no_row_keeps_the_lock(session, lock, form, monkeypatch):
    with lock():
        if form == "pages":
            monkeypatch.setattr(DefaultExecutionContext, "rowcount", 0)  # as with psycopg2
            add = postgresql.insert(Wallet).on_conflict_do_nothing().returning(Wallet.id)
            session.execute(
                add.execution_options(insertmanyvalues_page_size=2), [{"id": 3}, {"id": 2}, {"id": 1}]
            )
        else:
            session.execute(
                text(
                    "DELETE FROM wallet WHERE id = 9; UPDATE wallet SET coins = 1; DELETE FROM wallet WHERE id = 9"
                )
            )

    assert is_held(lock())


@pytest.mark.parametrize("missing", ["util.await_only", "util.concurrency.in_greenlet"])
def test_an_async_commit_needs_no_name_that_some_releases_lack(engine, session, lock, monkeypatch, missing):
    async def main():
        own = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"))
        async with AsyncSession(own) as session:
            async with lock(form="Async{}Lock"):
                await session.run_sync(flush)
            with monkeypatch.context() as patch:
                patch.setattr("sqlalchemy.util.await_", util.concurrency.await_only, raising=False)
                patch.delattr(f"sqlalchemy.{missing}", raising=False)
                await session.commit()
        assert not await lock(form="Async{}Lock").queue()
        await own.dispose()

    asyncio.run(main())

    assert 1 == coins(engine)


def test_a_pending_delete_keeps_the_lock(session, lock):
    under(lock(), session, lambda session: session.delete(session.get(Wallet, 1)))

    assert is_held(lock())


def test_a_cursor_and_a_reset_keep_nothing(session, lock):
    with lock():
        for sql in "DECLARE c CURSOR FOR SELECT 1", "MOVE 0 IN c", "FETCH c", "CLOSE c", "RESET work_mem":
            session.execute(text(sql))

    assert not is_held(lock())


def test_another_task_keeps_nothing(session, lock):
    async def main():
        async def other():
            await is_locked.wait()
            deposit(session)

        is_locked = asyncio.Event()
        task = asyncio.create_task(other())
        async with lock(form="Async{}Lock"):
            is_locked.set()
            await task

    asyncio.run(main())

    assert not is_held(lock())


def test_the_next_call_of_a_pool_keeps_nothing(session, lock):
    with ThreadPoolExecutor(1) as pool:
        grant = pool.submit(lock(owner="export").acquire).result()
        pool.submit(deposit, session).result()
    grant.release()

    assert not is_held(lock())


def test_only_a_lock_that_guards_rows_is_kept(session, lock):
    locks = [lock(str(permits), "{}Semaphore", permits=permits) for permits in (1, 2)]
    locks += [lock("write", "{}ReadWriteLock").write, lock("read", "{}ReadWriteLock").read]
    for one in locks:
        under(one, session, flush)

    assert [True, False, True, False] == [is_held(one) for one in locks]


def test_recipes_and_compat_keep_nothing(session, lock, coordinator, hosts, root):
    def is_unkept(work):
        work()
        return not zkcoord._lock.database.kept.keeping_transactions

    def lead():
        with LeaderElection(f"{root}/leader", client=coordinator).lead(timeout=PATIENCE_S):
            flush(session)

    client = KazooClient(hosts)
    client.start(PATIENCE_S)
    try:
        assert is_unkept(lambda: under(compat.Lock(client, f"{root}/old"), session, flush))
    finally:
        client.stop()
        client.close()
    assert is_unkept(lead)
    assert is_unkept(
        lambda: RunOnce(f"{root}/a", client=coordinator).run(lambda _: flush(session), slot="one")
    )
    assert is_unkept(lambda: RunOnce(f"{root}/b", client=coordinator).run(lambda _: flush(session)))
    assert 4 == session.get(Wallet, 1).coins


@pytest.mark.parametrize("work", [deposit, flush, lambda session: session.add(Wallet(id=2))])
def test_a_session_of_a_migration_keeps_nothing(engine, session, lock, work):
    with engine.begin() as connection:
        joined = Session(connection)  # never ended: its connection commits
        under(lock(), joined, work)

        assert not is_held(lock())


def test_sessions_that_share_a_connection_keep_only_their_own_locks(engine, session, lock):
    with engine.connect() as connection, connection.begin():
        of_test, of_app = (Session(connection, join_transaction_mode="create_savepoint") for _ in range(2))
        with lock():
            of_test.get(Wallet, 1)
            flush(of_app)
        assert is_held(lock())

        of_app.commit()

        assert not is_held(lock())


# --- taking it again


@pytest.mark.parametrize(
    "options", [{"reentrant": False}, {"reentrant": False, "owner": "import"}, {"owner": None}]
)
def test_a_transaction_takes_its_lock_again(engine, session, lock, options):
    under(lock(**options), session)
    under(lock(timeout=0, **options), session)
    under(lock(timeout=0, owner=uuid4().hex), session)
    in_thread(lambda: (flush(session), under(lock(timeout=0), session))).result(PATIENCE_S)
    session.commit()

    assert (5, False) == (coins(engine), is_held(lock()))


@each_store
def test_the_next_request_of_the_thread_waits(engine, session, lock):
    with ThreadPoolExecutor(1) as pool, Session(engine) as other:
        pool.submit(under, lock(), session).result()
        assert pool.submit(lock().try_acquire).result() is None
        second = pool.submit(under, lock(timeout=PATIENCE_S), other)
        session.commit()
        second.result()
        other.commit()

    assert 2 == coins(engine)


# --- losses


def test_a_loss_during_the_flush_of_the_commit_fails_it(engine, session, lock):
    grant = under(lock(max_hold=3600), session)
    event.listen(session, "after_flush", lambda *_: lose(grant))

    with pytest.raises(GrantLostError):
        session.commit()

    assert 0 == coins(engine)


@pytest.mark.parametrize("is_undone", [False, True])
def test_a_caught_loss_fails_the_commit_unless_its_savepoint_is_rolled_back(session, lock, is_undone):
    savepoint = session.begin_nested()
    grant = lock(max_hold=3600).acquire()
    flush(session)
    lose(grant)
    assert not grant.release()

    savepoint.rollback() if is_undone else savepoint.commit()

    with nullcontext() if is_undone else pytest.raises(GrantLostError):
        session.commit()


def test_a_failed_commit_frees_the_lock(session, lock):
    under(lock(), session, lambda session: session.add(Wallet(id=1)))

    with pytest.raises(exc.IntegrityError):
        session.commit()

    assert not is_held(lock())


@on_sqlite
@pytest.mark.parametrize("lock", ["Sql"], indirect=True)
@pytest.mark.parametrize(
    ("form", "is_in_time"),
    [
        *((form, is_in_time) for form in ("plain", "release_after_commit") for is_in_time in (True, False)),
        ("hold_until_commit", True),  # its first write is the fence, before the block
    ],
)
def test_a_write_to_the_locks_own_file_stands_in_for_its_renewals(
    engine, session, lock, form, is_in_time, monkeypatch
):
    def outlast(grant):
        (flush if is_in_time else deposit)(session)
        if form == "plain":
            grant.release()
        monkeypatch.setattr(type(grant._hold.lease), "deadline", clock.now())
        session.flush()

    with nullcontext() if is_in_time else pytest.raises(GrantLostError):
        if form == "hold_until_commit":
            with hold_until_commit(lock(), session) as grant:
                outlast(grant)
        else:
            grant = lock().acquire()
            if form == "release_after_commit":
                zkcoord.release_after_commit(grant, session, refresh=())
            outlast(grant)
            session.commit()
    session.rollback()

    assert is_in_time == coins(engine)


# --- waits and errors


def test_a_waiter_is_told_which_session_keeps_the_lock(session, lock, impatient):
    under(lock(), session)

    with pytest.raises(
        AcquireTimeoutError, match=f"{CAUSE}.*{id(session):#x}, in thread .*commit inside the lock"
    ):
        in_thread(lock().acquire).result(PATIENCE_S)


@each_server
def test_a_wait_for_a_row_ends_and_names_the_lock(engine, session, lock, monkeypatch):
    monkeypatch.setattr("zkcoord._lock.database.waits.MAX_WAIT_S", 1.0)
    setting = text(
        "SHOW lock_timeout" if engine.name == "postgresql" else "SELECT @@innodb_lock_wait_timeout"
    )
    with engine.connect() as rival, engine.connect() as own, Session(own) as session:
        before = rival.scalar(setting)
        rival.execute(text("UPDATE wallet SET coins = 7"))
        under(lock(), session, lambda session: session.add(Wallet(id=2)))

        with pytest.raises(exc.OperationalError, match=CAUSE):
            session.execute(text("UPDATE wallet SET coins = 1 WHERE id = 1"))
        session.rollback()

        assert before == own.scalar(setting)


def fail_in_a_block(lock, session):
    with suppress(ValueError), lock:
        deposit(session)
        raise ValueError


def fail_before_a_release(lock, session):
    with suppress(ValueError):
        grant = lock.acquire()
        try:
            deposit(session)
            raise ValueError
        finally:
            grant.release()


def fail_and_read(lock, session):
    fail_in_a_block(lock, session)
    session.scalar(select(func.now()))


@pytest.mark.parametrize("fail", [fail_in_a_block, fail_before_a_release, fail_and_read])
def test_a_session_that_is_left_alone_after_an_error_loses_its_lock(engine, session, lock, impatient, fail):
    fail(lock(), session)

    wait_until(lambda: not is_held(lock()))

    with pytest.raises(GrantLostError, match="roll it back") as caught:
        session.commit()
    assert "abandoned" == caught.value.reason
    session.rollback()
    under(lock(), session)
    session.commit()
    assert 1 == coins(engine)


@pytest.mark.timing
def test_a_session_that_is_in_use_after_an_error_keeps_its_lock(engine, session, lock, impatient):
    fail_in_a_block(lock(), session)
    session.execute(text("SELECT pg_sleep(0.8)"))
    with lock():
        clock.sleep(0.8)
        session.commit()

    assert 1 == coins(engine)
    wait_until(lambda: "zkcoord-idle-session" not in [thread.name for thread in threading.enumerate()])


def test_an_error_from_before_the_lock_does_not_count(session, lock):
    try:
        raise ValueError
    except ValueError:
        under(lock(), session)

    assert "zkcoord-idle-session" not in [thread.name for thread in threading.enumerate()]
    assert is_held(lock())


# --- the helpers, and SQLAlchemy's private names


@pytest.mark.parametrize("lock", ["Sql"], indirect=True)
def test_a_test_in_a_savepoint_locks_twice(engine, session, lock):
    with engine.connect() as connection, connection.begin():
        session = Session(connection, join_transaction_mode="create_savepoint")
        for _ in range(2):
            with hold_until_commit(lock(timeout=PATIENCE_S), session):
                deposit(session)

        assert 2 == session.get(Wallet, 1).coins


def test_the_refusal_of_a_snapshot_names_its_database(engine, session, lock):
    session.bind = engine.execution_options(isolation_level="REPEATABLE READ")
    session.get(Wallet, 1)

    with pytest.raises(ConfigError, match=rf"postgres:\*\*\*@127.0.0.1:{engine.url.port}/postgres began"):
        zkcoord.release_after_commit(lock().acquire(), session, refresh=())


@pytest.mark.parametrize("name", ["SessionTransaction._connection_for_bind", "Session._before_attach"])
def test_a_missing_method_is_reported_and_snapshots_fail_safe(
    engine, session, lock, monkeypatch, caplog, name
):
    under(lock(), session, Session.connection)
    session.close()
    for kind, method in (orm.SessionTransaction, "_connection_for_bind"), (Session, "_before_attach"):
        monkeypatch.setattr(kind, method, getattr(kind, method).__wrapped__)
    monkeypatch.setattr(hooks, "_is_hooked", None)
    monkeypatch.setattr(private_names, "_warned", set())
    with monkeypatch.context() as patch:
        patch.delattr(f"sqlalchemy.orm.{name}")
        grant = lock().acquire()
    session.bind = engine.execution_options(isolation_level="REPEATABLE READ")
    session.get(Wallet, 1)

    assert [one for one in caplog.messages if "library.unsupported" in one and name in one]
    with pytest.raises(ConfigError, match="began before the lock"):
        zkcoord.release_after_commit(grant, session, refresh=())


# --- costs


@on_sqlite
def test_sessions_outside_a_lock_make_few_more_calls(engine, session, lock, monkeypatch):
    def requests():
        for _ in range(10):
            with Session(engine) as other, other.begin():
                other.execute(text("SELECT 1")).all()

    on_thread(under, lock(), session)
    requests()
    beside = calls_of(requests)
    for kind in Session, orm.SessionTransaction, Connection:
        for name, method in list(vars(kind).items()):
            if getattr(getattr(method, "__code__", None), "co_filename", "") == hooks.__file__:
                monkeypatch.setattr(kind, name, method.__wrapped__)

    assert 1 < beside / calls_of(requests) <= 1.05


@on_sqlite
@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_lock_for_each_row_costs_the_same(session, lock, is_flushed):
    def batch(keys):
        with lock("batch"):
            for key in keys:
                with lock(str(key)):
                    session.add(Wallet(id=key))
                    if is_flushed:
                        session.flush()
        assert is_held(lock(str(key)))
        session.commit()

    batch(range(2, 4))

    assert calls_of(lambda: batch(range(100, 300))) < 11 * calls_of(lambda: batch(range(10, 30)))


@on_sqlite
def test_values_that_are_assigned_again_cost_the_same(session, lock):
    session.add_all(Wallet(id=key) for key in range(2, 601))

    def batch(count):
        session.commit()
        wallets = session.scalars(select(Wallet).limit(count)).all()
        for wallet in wallets:
            with lock(str(wallet.id)):
                session.add(wallet)
                wallet.coins = 0
        session.rollback()

    batch(1)

    assert calls_of(lambda: batch(300)) < 11 * calls_of(lambda: batch(30))


@on_sqlite
def test_a_reader_that_never_ends_forgets_its_tasks(session, lock):
    async def read():
        session.connection()

    async def main():
        for _ in range(500):
            await asyncio.create_task(read())

    with lock():
        asyncio.run(main())

    assert sum(type(one) is AppRequest for one in gc.get_objects()) < 200

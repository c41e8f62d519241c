"""A plain lock under which a Core connection of SQLAlchemy has written lasts until that transaction ends."""

import asyncio
import inspect
import sys
from unittest.mock import Mock, create_autospec, patch

import pytest
from sqlalchemy import Connection, exc, select, text, update
from sqlalchemy.ext.asyncio import create_async_engine

from tests.stores.sql.keeping import each_server, each_store, lose, on_sqlite
from tests.stores.sql.keeping import engine as engine
from tests.stores.sql.keeping import impatient as impatient
from tests.stores.sql.keeping import lock as lock
from tests.stores.sql.keeping import servers as servers
from tests.support.checks import kept_by_connections
from tests.support.checks.kept_by_connections import DEPOSIT, purse, state
from tests.support.checks.kept_by_connections import connection as connection
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireTimeoutError
from zkcoord._lock.database import waits

pytestmark = [pytest.mark.system, pytest.mark.servers("embedded")]


@each_server
class TestChanges(kept_by_connections.Checks):
    pass


@each_store
@each_server
def test_the_next_holder_reads_the_commit(engine, connection, lock):
    def deposit(before_commit=bool):
        with engine.begin() as own:
            with lock(timeout=PATIENCE_S):
                own.execute(update(purse).values(coins=own.scalar(select(purse.c.coins)) + 1))
            before_commit()

    def let_a_rival_queue():
        rivals.append(in_thread(deposit))
        assert in_thread(lock().try_acquire).result(PATIENCE_S) is None

    rivals = []
    deposit(let_a_rival_queue)
    rivals[0].result(PATIENCE_S)

    assert (2, False) == state(engine, lock)


@each_store
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_an_async_connection_keeps_the_lock(engine, connection, lock, driver):
    async def main():
        own = create_async_engine(engine.url.set(drivername=f"postgresql+{driver}"))
        async with own.begin() as begun:
            async with lock(form="Async{}Lock"):
                await begun.execute(DEPOSIT)
            assert await lock(form="Async{}Lock").queue()
        assert not await lock(form="Async{}Lock").queue()
        await own.dispose()

    asyncio.run(main())

    assert (1, False) == state(engine, lock)


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_prepared_transaction_commits_and_frees_its_lock(engine, connection, lock, is_lost):
    begun = connection.begin_twophase()
    with lock(max_hold=3600) as grant:
        connection.execute(DEPOSIT)
        begun.prepare()
    assert lock().queue()
    if is_lost:
        lose(grant)

    begun.commit()

    wait_until(lambda: (1, False) == state(engine, lock))


def test_a_cancelled_request_of_zkcoord_drops_the_connection(connection, lock, monkeypatch):
    with lock():
        connection.execute(DEPOSIT)
    monkeypatch.setattr(waits.RowLockTimeout, "set", Mock(side_effect=asyncio.CancelledError))

    with pytest.raises(asyncio.CancelledError):
        connection.execute(DEPOSIT)

    assert connection.invalidated
    connection.rollback()
    assert not lock().queue()


@on_sqlite
@pytest.mark.parametrize("autospec", [None, True])
def test_a_first_lock_under_a_mock_does_not_switch_keeping_off(connection, lock, monkeypatch, autospec):
    monkeypatch.setattr(Connection, "execute", inspect.unwrap(Connection.execute))
    with patch.object(Connection, "execute", autospec=autospec) as execute, lock():
        connection.execute(DEPOSIT)
    execute.assert_called_once_with(*[connection] * bool(autospec), DEPOSIT)

    with lock():
        connection.execute(DEPOSIT)

    assert lock().queue()


def test_a_waiter_is_told_which_connection_keeps_the_lock(connection, lock, impatient):
    with lock():
        connection.execute(DEPOSIT)

    with pytest.raises(AcquireTimeoutError, match=f"close of the connection.*{id(connection):#x}"):
        in_thread(lock().acquire).result(PATIENCE_S)


@on_sqlite
def test_outside_a_lock_a_statement_makes_one_more_call(connection, lock, monkeypatch):
    def calls():
        events = []
        sys.setprofile(lambda _, kind, __: events.append(kind))
        try:
            connection.execute(text("SELECT 1")).all()
        finally:
            sys.setprofile(None)
        return events.count("call")

    lock().acquire().release()
    hooked = min(calls() for _ in range(3))
    monkeypatch.setattr(Connection, "execute", Connection.execute.__wrapped__)

    assert 1 == hooked - min(calls() for _ in range(3))


@on_sqlite
def test_outside_a_lock_warnings_name_the_program_and_mocks_work(connection, lock):
    lock().acquire().release()

    with pytest.warns(exc.SAWarning, match="cartesian") as caught:
        connection.execute(select(purse, purse.alias())).all()

    assert [__file__] == [one.filename for one in caught]
    with pytest.raises(TypeError, match="statement"):
        create_autospec(Connection, instance=True).execute()

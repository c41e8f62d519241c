"""What becomes of the changes that a failed call has left in a Core connection: the table of `attempts`, row by row."""

import asyncio
import contextvars
import threading
from contextlib import AsyncExitStack, ExitStack, suppress

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.stores.sql.failing import (
    DROPPED,
    ROLLED_BACK,
    STAYS,
    OutageError,
    async_connection,
    each_loop,
    failing_once,
    read,
    write,
)
from tests.stores.sql.failing import engine as engine
from tests.stores.sql.failing import events as events
from tests.stores.sql.failing import loops as loops
from tests.stores.sql.failing import play as play
from tests.stores.sql.failing import postgres as postgres
from tests.stores.sql.failing import rows as rows
from tests.stores.sql.failing import session as session
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import ZkLock
from zkcoord.recipes._jobs.jobs import Job

pytestmark = [pytest.mark.system, pytest.mark.servers("embedded")]

each_kind = pytest.mark.parametrize("kind", ["Connection", "AsyncConnection"])
with_and_without_caller = pytest.mark.parametrize("loop", ["job", "queue"])


@pytest.fixture
def connection(engine):
    with engine.connect() as connection:
        yield connection


def commit(connection):
    connection.commit()


def raised_or_doubled(loop):
    return (["attempt 1"], [DROPPED]) if loop == "job" else (["attempt 1", "attempt 2"], [STAYS])


@pytest.mark.parametrize("beside", ["task", "thread"])
def test_row_1_what_still_runs_ends_its_own_connection(loops, engine, rows, events, beside):
    is_halfway, is_retried = threading.Event(), threading.Event()

    def in_a_block():
        with engine.begin() as connection:
            write(connection, "debit")
            is_halfway.set()
            is_retried.wait(PATIENCE_S)
            write(connection, "credit")

    async def on_thread():
        thread = threading.Thread(target=in_a_block, context=contextvars.copy_context())
        thread.start()
        await asyncio.to_thread(thread.join)

    async def as_task():
        async with async_connection(engine) as connection:
            await connection.run_sync(write, "debit")
            is_halfway.set()
            await asyncio.to_thread(is_retried.wait, PATIENCE_S)
            await connection.run_sync(write, "credit")
            await connection.commit()

    async def work(number):
        if number == 1:
            tasks.append(asyncio.create_task(on_thread() if beside == "thread" else as_task()))
            await asyncio.to_thread(is_halfway.wait, PATIENCE_S)
            raise OutageError
        is_retried.set()
        await tasks[0]

    tasks = []
    asyncio.run(loops.run_async("job", work))
    assert (["credit", "debit"], []) == (rows(), events())


@each_kind
@with_and_without_caller
def test_row_2_a_call_that_has_only_read_touches_nothing(play, rows, events, loop, kind):
    work = failing_once(lambda connection, _: read(connection))

    assert play(loop, kind, work, lambda connection: write(connection, "caller"), commit) is None
    assert (["caller"], []) == (rows(), events())


def test_row_3_a_finished_step_keeps_its_rows(loops, connection, rows):
    def work(number):
        loops.job("step")(lambda: write(connection, "step"))()
        raise OutageError

    with pytest.raises(OutageError, match="holds finished work"):
        loops.run("job", work)
    connection.commit()
    assert ["step"] == rows()


def test_row_3_a_transaction_that_a_session_has_joined_is_shared(loops, connection):
    def work(number):
        write(connection, "core")
        read(session)
        raise OutageError

    with Session(connection) as session, pytest.raises(OutageError, match="joined by a session"):
        loops.run("job", work)


@each_kind
@each_loop
def test_row_4_a_transaction_that_began_in_the_failed_call_is_rolled_back(play, rows, events, loop, kind):
    assert play(loop, kind, failing_once(lambda one, name: (read(one), write(one, name)))) is None
    assert (["attempt 2"], [ROLLED_BACK]) == (rows(), events())


@each_loop
def test_row_4_begin_on_the_calls_own_connection_is_rolled_back(loops, engine, rows, events, loop):
    def work(number):
        connection = cleanup.enter_context(engine.connect())
        transaction = connection.begin()
        write(connection, f"attempt {number}")
        if number == 1:
            raise OutageError
        transaction.commit()

    with ExitStack() as cleanup:
        loops.run(loop, work)
    assert (["attempt 2"], [ROLLED_BACK]) == (rows(), events())


def test_row_4_begin_on_the_tasks_own_connection_is_rolled_back(loops, engine, rows, events):
    async def work(number, cleanup):
        connection = await cleanup.enter_async_context(async_connection(engine))
        transaction = await connection.begin()
        await connection.run_sync(write, f"attempt {number}")
        if number == 1:
            raise OutageError
        await transaction.commit()

    async def main():
        async with AsyncExitStack() as cleanup:
            await loops.run_async("job", lambda number: work(number, cleanup))

    asyncio.run(main())
    assert (["attempt 2"], [ROLLED_BACK]) == (rows(), events())


@pytest.mark.parametrize("writers", [("request", "job"), ("job", "request")], ids="-".join)
def test_row_5_another_request_keeps_its_row_on_the_calls_own_connection(loops, engine, rows, writers):
    def work(_):
        connections.append(connection := engine.connect())
        connection.begin()
        for writer in writers:
            if writer == "job":
                write(connection, writer)
            else:
                in_thread(write, connection, writer).result(PATIENCE_S)
        raise OutageError

    connections = []
    with pytest.raises(OutageError, match="retries on this host are dropped"):
        loops.run("job", work)
    with connections.pop() as connection:
        connection.commit()
    assert ["job", "request"] == rows()


def test_row_5_begin_on_an_outer_jobs_connection_is_never_rolled_back(loops, engine, rows):
    def outer():
        with engine.begin() as connection, pytest.raises(OutageError, match="is its caller's"):
            loops.run("job", lambda number: failing_once()(connection, number))

    loops.job("outer")(outer)()
    assert ["attempt 1"] == rows()


@each_kind
@with_and_without_caller
def test_row_5_an_older_transaction_is_never_rolled_back(play, rows, events, loop, kind):
    """Its earlier writes were not followed."""
    play(loop, kind, failing_once(), before=read, after=commit)

    assert raised_or_doubled(loop) == (rows(), events())


@with_and_without_caller
def test_row_5_a_transaction_that_the_drivers_cursor_has_begun_is_older(play, rows, loop):
    def load(connection):
        with connection.connection.cursor() as cursor, cursor.copy("COPY entry (name) FROM STDIN") as copy:
            copy.write_row(["loaded"])

    play(loop, "Connection", failing_once(), before=load, after=commit)

    assert "loaded" in rows()


@with_and_without_caller
def test_row_5_a_transaction_from_begin_is_never_rolled_back(play, rows, events, loop):
    def begin_and_write(connection, name):
        if name == "attempt 1":
            connection.begin()
        write(connection, name)

    play(loop, "Connection", failing_once(begin_and_write), after=commit)

    assert raised_or_doubled(loop) == (rows(), events())


def test_a_connection_of_the_function_needs_nothing(loops, engine, rows, events):
    def work(number):
        with engine.begin() as connection:
            write(connection, f"attempt {number}")
            if number == 1:
                raise OutageError

    loops.run("job", work)
    assert (["attempt 2"], []) == (rows(), events())


def test_autocommit_leaves_nothing(loops, connection, rows, events):
    connection.execution_options(isolation_level="AUTOCOMMIT")
    read(connection)
    loops.run("job", lambda number: failing_once()(connection, number))
    assert (["attempt 1", "attempt 2"], []) == (rows(), events())


def test_a_session_beside_a_callers_connection_is_not_rolled_back_alone(loops, engine, session, rows):
    def work(number):
        write(connection, "core")
        failing_once()(session, number)

    with engine.begin() as connection, pytest.raises(OutageError, match="is its caller's"):
        loops.run("job", work)
    session.commit()
    assert ["attempt 1", "core"] == rows()


@pytest.mark.parametrize("loop", ["job", "scheduler"])
def test_what_an_earlier_attempt_has_begun_is_not_the_callers(play, rows, loop):
    def work(connection, number):
        read(connection)
        if number > 1:
            write(connection, f"attempt {number}")
        if number < 3:
            raise OutageError
        connection.commit()

    assert play(loop, "Connection", work) is None
    assert ["attempt 3"] == rows()


@pytest.mark.parametrize("when", ["in the attempt", "between two", "in the second"])
def test_another_request_keeps_a_row_from_before_the_first_write(loops, connection, rows, monkeypatch, when):
    def request():
        if not requests:
            requests.append(in_thread(write, connection, "request").result(PATIENCE_S))

    def work(number):
        read(connection)
        if (when, number) in (("in the attempt", 1), ("in the second", 2)):
            request()
        if requests:
            write(connection, "job")
        raise OutageError

    requests = []
    if when == "between two":
        monkeypatch.setattr(
            Job,
            "record_failure",
            lambda *more, real=Job.record_failure, **named: (request(), real(*more, **named))[1],
        )
    with pytest.raises(OutageError):
        loops.run("job", work)
    connection.commit()
    assert ["job", "request"] == rows()


def test_a_broken_transaction_that_has_written_is_rolled_back(play, rows):
    def work(connection, number):
        write(connection, f"attempt {number}")
        connection.execute(text(f"SELECT 1 / {number - 1}"))
        connection.commit()

    play("job", "Connection", work)
    assert ["attempt 2"] == rows()


@each_kind
@with_and_without_caller
def test_a_transaction_that_its_first_write_has_broken_is_rolled_back(play, rows, loop, kind):
    def work(connection, number):
        connection.execute(text(f"INSERT INTO entry (name) VALUES (1 / {int(number > 1)})"))
        connection.commit()

    play(loop, kind, work)
    assert ["1"] == rows()


@pytest.mark.parametrize("before", [read, commit])
def test_a_transaction_that_has_only_locked_rows_is_rolled_back(play, events, before):
    def lock_rows(connection, _):
        before(connection)
        connection.execute(text("SELECT * FROM entry FOR UPDATE"))

    play("job", "Connection", failing_once(lock_rows))
    assert [ROLLED_BACK] == events()


def test_an_attempt_keeps_no_lock_and_its_rollback_frees_a_helpers(loops, coordinator, root, connection):
    lock, members = ZkLock(f"{root}/helper", client=coordinator), []

    def work(number):
        members.append(len(lock.queue()))
        with lock:
            write(connection, "booked")
        members.append(len(lock.queue()))
        raise OutageError

    with suppress(OutageError):
        loops.job(attempts=2)(lambda: work(0))()
    connection.rollback()
    assert [0, 1, 0, 1] == members

"""What becomes of the changes that a failed job, work item, leader or shard has left in a session of SQLAlchemy."""

import asyncio
import contextvars
import itertools
import logging
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext, suppress
from functools import partial

import pytest
from sqlalchemy import event, insert, orm, select, text, update
from sqlalchemy.orm import Session

import zkcoord
from tests.stores.sql.failing import (
    DROPPED,
    ROLLED_BACK,
    STAYS,
    Entry,
    OutageError,
    async_session,
    each_kind,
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
from zkcoord import recipes
from zkcoord._lock.database.sqlalchemy import rollbacks
from zkcoord.recipes import Partitioner, RunOnce
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.recipes._work_queue.claims import ClaimManager

pytestmark = [pytest.mark.system, pytest.mark.servers("embedded")]


# --- the table of `attempts`. Rows 1 and 5 are under "correct programs".


@each_kind
@each_loop
def test_row_4_a_transaction_that_began_in_the_failed_call_is_rolled_back(play, rows, events, loop, kind):
    assert play(loop, kind, failing_once()) is None
    assert (["attempt 2"], [ROLLED_BACK]) == (rows(), events())


@each_kind
@each_loop
def test_row_6_an_older_transaction_is_rolled_back_only_without_a_caller(play, rows, events, loop, kind):
    error = play(loop, kind, failing_once(), before=read, after=lambda session: session.commit())

    if loop == "job":
        assert (["attempt 1"], [DROPPED]) == (rows(), events())
        assert "is its caller's" in error.__notes__[0]
    else:
        assert (["attempt 2"], [ROLLED_BACK]) == (rows(), events())


@each_kind
@each_loop
def test_row_3_a_shared_transaction_is_never_rolled_back(play, rows, events, loop, kind):
    def begin_and_write(session, name):
        if name == "attempt 1":
            session.begin()
        write(session, name)

    error = play(loop, kind, failing_once(begin_and_write), after=lambda session: session.commit())

    if loop == "job":
        assert (["attempt 1"], [DROPPED]) == (rows(), events())
        assert "comes from session.begin()" in error.__notes__[0]
    else:
        assert (["attempt 1", "attempt 2"], [STAYS]) == (rows(), events())


@each_kind
@pytest.mark.parametrize("loop", ["job", "queue", "leader"])
def test_row_2_a_call_that_has_only_read_touches_nothing(play, rows, events, loop, kind):
    work = failing_once(lambda session, _: read(session))

    assert (
        play(loop, kind, work, lambda session: write(session, "caller"), lambda session: session.commit())
        is None
    )
    assert (["caller"], []) == (rows(), events())


# --- what counts as a change


def test_an_unflushed_object_is_a_change(play, rows):
    play("job", "Session", failing_once(lambda session, name: session.add(Entry(name=name))))
    assert ["attempt 2"] == rows()


@pytest.mark.parametrize("loop", ["job", "queue"])
def test_a_failed_flush_is_a_change(play, rows, loop):
    def work(session, number):
        session.add(Entry(name=None if number == 1 else "named"))
        session.flush()
        session.commit()

    play(loop, "Session", work, before=read if loop == "queue" else bool)
    assert ["named"] == rows()


@pytest.mark.parametrize("loop", ["job", "scheduler"])
def test_a_savepoint_as_the_first_use_is_no_block_of_begin(play, rows, loop):
    def write_in_a_savepoint(session, name):
        with session.begin_nested():
            write(session, name)

    assert play(loop, "Session", failing_once(write_in_a_savepoint)) is None
    assert ["attempt 2"] == rows()


def test_what_an_earlier_attempt_has_begun_is_not_the_callers(play, rows):
    def work(session, number):
        read(session)
        if number > 1:
            write(session, f"attempt {number}")
        if number < 3:
            raise OutageError
        session.commit()

    assert play("job", "Session", work) is None
    assert ["attempt 3"] == rows()


@pytest.mark.parametrize("has_caller", [False, True])
@pytest.mark.parametrize("sql", ["SELECT * FROM entry FOR UPDATE", "INSERT INTO entry (name) VALUES (NULL)"])
def test_locked_rows_and_a_broken_transaction_are_ended_if_they_are_the_calls(play, events, sql, has_caller):
    def work(session, number):
        are_open.append(session.in_transaction())
        if number == 1:
            session.execute(text(sql))
            raise OutageError

    are_open = []
    assert play("job", "Session", work, before=read if has_caller else bool) is None
    assert ([has_caller] * 2, [ROLLED_BACK] * (not has_caller)) == (are_open, events())


def test_a_session_of_a_finished_call_in_a_pool_is_rolled_back(loops, engine, rows):
    session = orm.scoped_session(orm.sessionmaker(engine))

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        await loops.run_async("job", lambda number: asyncio.to_thread(failing_once(), session, number))

    asyncio.run(main())
    assert ["attempt 2"] == rows()


def test_an_attempt_keeps_no_lock_and_its_rollback_frees_a_helpers(loops, coordinator, root, session):
    lock, members = zkcoord.ZkLock(f"{root}/helper", client=coordinator), []

    def work(number):
        members.append(len(lock.queue()))
        with lock:
            write(session, "booked")
        members.append(len(lock.queue()))
        if number == 1:
            raise OutageError
        session.commit()

    loops.run("job", work)
    assert [0, 1, 0, 1] == members


# --- when it happens


def test_the_rollback_comes_before_the_record_of_a_failure(loops, session, monkeypatch):
    def spy(real, *arguments, **keywords):
        seen.append(session.in_transaction())
        return real(*arguments, **keywords)

    seen = []
    monkeypatch.setattr(
        Job, "record_failure", lambda *more, real=Job.record_failure, **named: spy(real, *more, **named)
    )
    monkeypatch.setattr(ClaimManager, "nack", lambda *more, real=ClaimManager.nack: spy(real, *more))

    for loop in "job", "queue":
        loops.run(loop, lambda number: failing_once()(session, number))
    assert [False, False] == seen


def test_each_of_several_failures_is_rolled_back(play, rows, events):
    def work(session, number):
        entry = session.scalar(select(Entry))
        entry.name += "!"
        session.flush()
        if number < 3:
            raise OutageError
        session.commit()

    def before(session):
        session.info["kept"] = kept = Entry(name="paid")
        session.add(kept)
        session.commit()

    assert play("job", "AsyncSession", work, before) is None
    assert (["paid!"], [ROLLED_BACK] * 2) == (rows(), events())


def test_an_attempt_that_max_hold_has_cancelled_is_rolled_back(loops, engine, rows):
    async def main():
        async with async_session(engine) as session:
            await session.run_sync(read)  # connects
            await session.commit()

            @loops.job(max_hold=1.0, attempt="number", attempts=10)
            async def job(number):
                await session.run_sync(write, "once")
                if number == 1:
                    await asyncio.Event().wait()
                await session.commit()

            await job()

    asyncio.run(main())
    assert ["once"] == rows()


def test_an_item_whose_claim_was_lost_is_rolled_back(loops, session, zk, root, rows):
    def handle(item):
        write(session, f"attempt {item.attempt}")
        if item.attempt == 1:
            zk.delete(queue._claims._claim_path(item._claimed))
        else:
            session.commit()
            queue.stop()

    with loops.queue(b"work") as queue:
        in_thread(queue.run, handle).result(PATIENCE_S)
    assert ["attempt 2"] == rows()


def test_a_shard_that_fails_as_it_moves_is_rolled_back(loops, coordinator, root, engine, events):
    session, began, moved = (
        orm.scoped_session(orm.sessionmaker(engine)),
        threading.Barrier(3),
        threading.Event(),
    )

    def work(shard):
        write(session, "half")
        began.wait(PATIENCE_S)
        shard.lost.wait()
        raise OutageError

    first, second = (Partitioner(f"{root}/shards", 2, client=coordinator) for _ in range(2))
    calls = [in_thread(first.run, work)]
    began.wait(PATIENCE_S)
    calls.append(in_thread(second.run, lambda shard: (moved.set(), shard.lost.wait())))
    assert moved.wait(PATIENCE_S)
    for one, call in zip((first, second), calls, strict=True):
        one.stop()
        call.result(PATIENCE_S)
    assert [ROLLED_BACK] == events()  # not the other, which fails at the stop


# --- where the program gets the error


@pytest.mark.parametrize("how", ["last attempt", "timeout", "RunOnce", "Ctrl-C", "item"])
def test_an_error_that_reaches_the_program_touches_nothing(
    loops, coordinator, root, session, rows, events, how
):
    def work(*_):
        write(session, "failure")
        if how == "timeout":
            threading.Event().wait(1.0)
        raise KeyboardInterrupt if how == "Ctrl-C" else OutageError

    def claim():
        with loops.queue(b"work") as queue, queue.claim(timeout=PATIENCE_S):
            work()

    call = {
        "last attempt": loops.job(attempts=1)(work),
        "timeout": loops.job(timeout=1.0)(work),
        "RunOnce": lambda: RunOnce(f"{root}/once", client=coordinator).run(work, slot="a"),
        "Ctrl-C": loops.job()(work),
        "item": claim,
    }[how]
    with pytest.raises((OutageError, KeyboardInterrupt)) as caught:
        call()
    session.commit()
    assert (["failure"], [], None) == (rows(), events(), getattr(caught.value, "__notes__", None))


def test_a_job_that_drops_its_retries_says_why_and_leaves_them_to_others(loops, session, caplog):
    numbers = []

    @loops.job(attempt="number")
    def job(number):
        numbers.append(number)
        failing_once()(session, number)

    read(session)
    with pytest.raises(OutageError) as caught:
        job()
    session.rollback()
    assert [1] == numbers
    job()

    (note,) = caught.value.__notes__
    (record,) = [one for one in caplog.records if one.levelno == logging.ERROR]
    assert ([1, 2], note) == (numbers, record.getMessage())
    for words in (
        "retries on this host are dropped",
        "with Session(engine) as session:",
        "with app.app_context():",
    ):
        assert words in note


def test_a_job_that_drops_its_retries_sends_no_on_end(loops, session):
    ends = []
    read(session)
    with pytest.raises(OutageError):
        loops.job(on_end=ends.append)(lambda: failing_once()(session, 1))()
    assert [] == ends


def test_a_rollback_repeats_what_only_an_uncommitted_row_remembers(loops, session):
    def send_once(session, _):
        if not session.scalar(select(Entry)):
            mails.append("invoice")
            write(session, "sent")

    mails = []
    loops.run("job", lambda number: failing_once(send_once)(session, number))
    assert ["invoice"] * 2 == mails


def test_a_direct_call_rolls_back_all_of_its_sessions_or_none(loops, engine, session, rows):
    own = Session(engine)
    read(session)
    with pytest.raises(OutageError):
        loops.run("job", lambda number: (write(own, "own"), failing_once()(session, number)))
    own.commit()
    assert ["own"] == rows()


# --- correct programs, which a rollback would harm


def test_a_finished_step_keeps_its_rows(loops, session, rows, events):
    def work(number):
        loops.job("step")(lambda: write(session, "step"))()
        raise OutageError

    with pytest.raises(OutageError, match="holds finished work"):
        loops.run("job", work)
    session.commit()
    assert (["step"], [DROPPED]) == (rows(), events())


def test_a_finished_step_in_another_task_keeps_an_attribute_that_it_has_set(loops, engine, rows):
    async def main():
        async with async_session(engine) as session:
            session.add(Entry(name="open"))
            await session.commit()

            async def work(number):
                entry = await session.scalar(select(Entry))

                @loops.job("step")
                async def step():
                    entry.name = "paid"

                await asyncio.gather(step())
                raise OutageError

            with pytest.raises(OutageError):
                await loops.run_async("job", work)
            await session.commit()

    asyncio.run(main())
    assert ["paid"] == rows()


def test_an_item_that_a_job_has_acknowledged_keeps_its_rows(loops, session, rows):
    def work(number):
        with loops.queue(b"work") as queue, queue.claim(timeout=PATIENCE_S):
            session.add(Entry(name="item"))
        raise OutageError

    with pytest.raises(OutageError):
        loops.run("job", work)
    session.commit()
    assert ["item"] == rows()


@pytest.mark.parametrize("acks_first", [False, True])
def test_a_batch_of_items_keeps_its_rows(loops, session, rows, events, acks_first):
    def handle(item):
        if item.data == b"add":
            if acks_first:
                item.ack()
            session.add(Entry(name="added"))
            if acks_first:
                raise OutageError
        elif item.attempt == 1:
            session.execute(update(Entry).values(name=Entry.name))
            raise OutageError
        else:
            queue.stop()

    with loops.queue(b"add", b"fail") as queue:
        in_thread(queue.run, handle).result(PATIENCE_S)
    session.commit()
    assert (["added"], [STAYS]) == (rows(), events())


def test_an_acknowledgement_does_not_protect_another_workers_failure(loops, engine, rows):
    async def main():
        has_written, has_acked = asyncio.Event(), asyncio.Event()

        async def handle(item):
            if item.data == b"other":
                await has_written.wait()
                await item.ack()
                return has_acked.set()
            await session.run_sync(write, f"attempt {item.attempt}")
            has_written.set()
            await has_acked.wait()
            if item.attempt == 1:
                raise OutageError
            await session.commit()
            return await queue.stop()

        async with (
            async_session(engine) as session,
            loops.queue(b"a", b"other", kind=recipes.AsyncWorkQueue) as queue,
        ):
            await loops.run_async("job", lambda _: queue.run(handle, workers=2))

    asyncio.run(main())
    assert ["attempt 2"] == rows()


def test_a_term_that_has_returned_keeps_its_rows(loops, session, rows):
    def lead(term):
        number = next(numbers)
        if number == 3:
            election.stop()
        else:
            write(session, f"term {number}")
        if number == 2:
            raise OutageError

    numbers, election = itertools.count(1), loops.owner("leader")
    election.run(lead)
    session.commit()
    assert "term 1" in rows()


def test_a_leader_that_raises_at_its_stop_keeps_its_batch(loops, session, rows):
    def lead(term):
        write(session, "reading")
        election.stop()
        raise OutageError

    election = loops.owner("leader")
    election.run(lead)
    session.commit()
    assert ["reading"] == rows()


@pytest.mark.parametrize("loop", ["leader", "queue"])
def test_row_5_a_loop_inside_a_job_spares_the_jobs_rows(loops, session, rows, events, loop):
    def inner(_):
        if next(numbers) == 1:
            write(session, "inner")
            raise OutageError
        owner.stop()

    def work(number):
        write(session, "job")
        owner.run(inner)
        session.commit()

    numbers, owner = itertools.count(1), loops.owner(loop)
    loops.run("job", work)
    getattr(owner, "close", int)()
    assert (["inner", "job"], [STAYS]) == (rows(), events())


def test_the_transaction_of_a_test_keeps_its_fixture(loops, engine, rows, events):
    with engine.connect() as connection, Session(connection) as session:
        write(connection, "fixture")
        with pytest.raises(OutageError, match="as in a test"):
            loops.run("job", lambda number: failing_once()(session, number))
        assert "fixture" in connection.scalars(select(Entry.name)).all()
    assert [] == rows()


def test_a_worker_inside_its_programs_savepoint_goes_on(loops, session, rows):
    def work(number):
        write(session, "set")
        if number == 1:
            raise OutageError

    write(session, "program")
    with session.begin_nested():
        loops.run("queue", work)
    session.commit()
    assert {"program", "set"} == set(rows())


@pytest.mark.parametrize("beside", ["task", "task after a lock", "thread"])
def test_row_1_what_still_runs_after_gather_ends_its_own_session(
    loops, coordinator, root, engine, rows, events, beside
):
    is_halfway, is_retried = threading.Event(), threading.Event()

    def on_thread():
        with Session(engine) as session:
            write(session, "debit")
            is_halfway.set()
            is_retried.wait(PATIENCE_S)
            write(session, "credit")
            session.commit()

    async def as_task():
        async with async_session(engine) as session:
            async with (
                zkcoord.AsyncZkLock(f"{root}/a", client=coordinator) if "lock" in beside else asyncio.Lock()
            ):
                await session.run_sync(write, "debit")
            is_halfway.set()
            await asyncio.to_thread(is_retried.wait, PATIENCE_S)
            await session.run_sync(write, "credit")
            await session.commit()

    async def work(number):
        if number == 1:
            tasks.append(
                asyncio.create_task(asyncio.to_thread(on_thread) if beside == "thread" else as_task())
            )
            await asyncio.to_thread(is_halfway.wait, PATIENCE_S)
            raise OutageError
        is_retried.set()
        await tasks[0]

    tasks = []
    asyncio.run(loops.run_async("job", work))
    assert (["credit", "debit"], []) == (rows(), events())


@pytest.mark.parametrize("maker", ["task", "call in a pool", "thread"])
@pytest.mark.parametrize("kind", ["Session", "Connection"])
def test_row_1_what_a_running_task_or_thread_has_made_is_its_own(loops, engine, rows, events, kind, maker):
    """Only its helper has used it, and that has finished."""
    make = partial(Session, engine) if kind == "Session" else engine.connect
    has_written, has_failed = threading.Event(), threading.Event()

    async def as_task():
        with make() as own:
            await asyncio.to_thread(write, own, "beside")
            has_written.set()
            await asyncio.to_thread(has_failed.wait, PATIENCE_S)
            own.commit()

    def on_thread():
        with make() as own, ThreadPoolExecutor(1) as pool:
            pool.submit(contextvars.copy_context().run, write, own, "beside").result()
            has_written.set()
            has_failed.wait(PATIENCE_S)
            own.commit()

    async def on_plain_thread():
        thread = threading.Thread(target=on_thread, context=contextvars.copy_context())
        thread.start()
        await asyncio.to_thread(thread.join)

    async def work(number):
        if number == 1:
            start = {"task": as_task, "thread": on_plain_thread}.get(
                maker, partial(asyncio.to_thread, on_thread)
            )
            tasks.append(asyncio.create_task(start()))
            await asyncio.to_thread(has_written.wait, PATIENCE_S)
            raise OutageError

    async def main():
        with suppress(OutageError):
            await loops.run_async("job", work)
        has_failed.set()
        await tasks[0]

    tasks = []
    asyncio.run(main())
    # Nothing tells whether a plain thread still runs.
    assert (["beside"], [DROPPED] * (maker == "thread")) == (rows(), events())


@pytest.mark.parametrize("maker", ["call", "caller"])
def test_a_session_that_the_call_or_its_caller_has_made_is_rolled_back(loops, engine, rows, maker):
    async def work(number):
        if not sessions:
            sessions.append(Session(engine))
        await asyncio.to_thread(failing_once(), sessions[0], number)

    async def main():
        if maker == "caller":
            async with zkcoord.AsyncZkLock(f"{loops.root}/caller", client=loops.client):
                sessions.append(Session(engine))
        await asyncio.create_task(loops.run_async("job", work))

    sessions = []
    asyncio.run(main())
    assert ["attempt 2"] == rows()


def test_a_session_that_another_job_is_using_is_not_rolled_back(loops, session, rows):
    has_written, has_failed = threading.Event(), threading.Event()

    @loops.job("other")
    def other():
        write(session, "other")
        has_written.set()
        has_failed.wait(PATIENCE_S)
        session.commit()

    def work(number):
        if number == 1:
            write(session, "item")
            raise OutageError
        has_failed.set()

    running = in_thread(other)
    assert has_written.wait(PATIENCE_S)
    loops.run("queue", work)
    running.result(PATIENCE_S)
    assert "other" in rows()


def test_a_row_from_between_two_attempts_is_not_the_jobs(loops, session, rows, monkeypatch):
    def fail(*arguments, real=Job.record_failure, **keywords):
        if not session.info.setdefault("failures", []):
            session.info["failures"].append(in_thread(write, session, "request").result(PATIENCE_S))
        return real(*arguments, **keywords)

    def work(number):
        read(session) if number == 1 else write(session, "job")
        raise OutageError

    monkeypatch.setattr(Job, "record_failure", fail)
    with pytest.raises(OutageError):
        loops.run("job", work)
    session.commit()
    assert "request" in rows()


def test_a_transaction_that_another_task_begins_during_the_attempt_is_not_its_own(loops, session, rows):
    def work(number):
        contextvars.Context().run(write, session, "request")
        failing_once()(session, number)

    with pytest.raises(OutageError):
        loops.run("job", work)
    session.commit()
    assert "request" in rows()


@pytest.mark.parametrize("loop", ["job", "queue"])
@pytest.mark.parametrize("closes", [False, True])
def test_the_next_request_of_a_pools_thread_keeps_its_rows(loops, engine, rows, loop, closes):
    session, is_halfway, is_retried = (
        orm.scoped_session(orm.sessionmaker(engine)),
        threading.Event(),
        threading.Event(),
    )

    def request():
        session.add(Entry(name="debit"))
        is_halfway.set()
        is_retried.wait(PATIENCE_S)
        session.add(Entry(name="credit"))
        session.commit()

    async def work(number):
        if number == 1:
            await asyncio.to_thread(lambda: (read(session), closes and session.close()))
            requests.append(asyncio.create_task(asyncio.to_thread(request), context=contextvars.Context()))
            while not is_halfway.is_set():
                await asyncio.sleep(0.001)
            raise OutageError

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        try:
            with nullcontext() if closes else suppress(OutageError):  # no direct retry beside another user
                await loops.run_async(loop, work)
        finally:
            is_retried.set()
        await requests[0]

    requests = []
    asyncio.run(main())
    assert ["credit", "debit"] == rows()


# --- asyncio


def test_a_large_async_session_is_reloaded_in_a_few_queries(loops, engine):
    async def main():
        async with async_session(engine) as session:
            await session.execute(insert(Entry), [{"name": "article"}] * 1200)
            articles = (await session.scalars(select(Entry).options(orm.selectinload(Entry.children)))).all()
            await session.commit()
            event.listen(
                session.sync_session, "do_orm_execute", lambda state: queries.append(state.is_select)
            )
            await loops.run_async("job", lambda number: session.run_sync(failing_once(), number))
            return {(one.name, *one.children) for one in articles}

    queries = []
    assert ({("article",)}, 6) == (asyncio.run(main()), sum(queries))


def test_a_reloaded_collection_keeps_its_loader_criteria(loops, engine):
    async def main():
        async with async_session(engine) as session:
            session.add(Entry(name="shop", children=[Entry(name="open"), Entry(name="closed")]))
            await session.commit()
            session.expunge_all()
            options = (
                orm.selectinload(Entry.children),
                orm.with_loader_criteria(Entry, Entry.name != "closed"),
            )
            shop = await session.scalar(select(Entry).filter_by(name="shop").options(*options))
            await session.commit()
            await loops.run_async("job", lambda number: session.run_sync(failing_once(), number))
            return [one.name for one in shop.children]

    assert ["open"] == asyncio.run(main())


def test_a_reloaded_object_keeps_its_computed_attribute(loops, engine):
    async def main():
        async with async_session(engine) as session:
            await session.run_sync(write, "shop")
            shop = await session.scalar(
                select(Entry).options(orm.with_expression(Entry.rank, Entry.id * 0 + 7))
            )
            await session.commit()
            await loops.run_async("job", lambda number: session.run_sync(failing_once(), number))
            return shop.rank

    assert 7 == asyncio.run(main())


def test_the_objects_of_an_async_session_stay_loaded(loops, engine, rows):
    async def main():
        async with async_session(engine) as session:
            session.add(Entry(name="shop", children=[Entry(name="till")]))
            await session.commit()
            session.expunge_all()
            query = select(Entry).filter_by(name="shop").options(orm.selectinload(Entry.children))
            shop = await session.scalar(query)
            await session.commit()

            async def work(number):
                seen.append((session.in_transaction(), shop.name, [one.name for one in shop.children]))
                shop.name += "!"
                await session.run_sync(failing_once(), number)

            await loops.run_async("job", work)

    seen = []
    asyncio.run(main())
    assert [(False, "shop", ["till"])] * 2 == seen
    assert ["attempt 2", "shop!", "till"] == rows()


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_a_rollback_without_an_answer_drops_its_connection(loops, engine, rows, monkeypatch, driver):
    monkeypatch.setattr(rollbacks, "LIMIT_S", 0.3)

    async def work(session, number):
        await session.run_sync(write, f"attempt {number}")
        if number == 1:
            backend = await session.scalar(text("SELECT pg_backend_pid()"))
            pauses.callback(os.kill, backend, signal.SIGCONT)
            os.kill(backend, signal.SIGSTOP)
            raise OutageError
        await session.commit()

    async def main():
        async with async_session(engine, driver) as session:
            await asyncio.wait_for(loops.run_async("job", partial(work, session)), PATIENCE_S)

    with ExitStack() as pauses:
        asyncio.run(main())
    assert ["attempt 2"] == rows()


def test_a_broken_connection_does_not_hide_the_failure(loops, engine, session, rows):
    def work(number):
        write(session, f"attempt {number}")
        if number == 1:
            pid = session.scalar(text("SELECT pg_backend_pid()"))
            with engine.connect() as other:
                other.execute(text(f"SELECT pg_terminate_backend({pid}, 10000)"))
            raise OutageError
        session.commit()

    loops.run("job", work)
    assert ["attempt 2"] == rows()


def test_a_plain_job_cannot_roll_back_an_async_session(loops, engine, events):
    with asyncio.Runner() as runner:
        manager = async_session(engine)
        session = runner.run(manager.__aenter__())

        def work(number):
            runner.run(session.run_sync(failing_once(), number), context=contextvars.copy_context())

        with pytest.raises(OutageError, match="could not be ended"):
            loops.run("job", work)
        runner.run(manager.__aexit__(None, None, None))
    assert [DROPPED] == events()


# --- costs

WITHOUT_SQLALCHEMY = """
import sys
from zkcoord._lock.database.sqlalchemy.acquire_ids import latest_acquire_id
from zkcoord.recipes import once
from zkcoord.testing import fake_store

@once("/job", slot="day", retry_delay=0, attempt="number")
def job(number):
    assert number == 2
    return latest_acquire_id.get(), "sqlalchemy" in sys.modules

with fake_store():
    print(job())
"""


def test_a_program_without_sqlalchemy_follows_nothing():
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_SQLALCHEMY], capture_output=True, text=True, check=True
    )
    assert "(None, False)" == done.stdout.strip()

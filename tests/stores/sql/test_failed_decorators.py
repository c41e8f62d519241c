"""A decorator of a scheduled job counts as its caller if it has left a transaction open."""

import asyncio
from functools import wraps

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.stores.sql.failing import (
    DROPPED,
    ROLLED_BACK,
    OutageError,
    async_session,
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
from tests.support.waiting import PATIENCE_S
from zkcoord.recipes import AsyncScheduler

pytestmark = [pytest.mark.system, pytest.mark.servers("embedded")]

TENANT = text("SET LOCAL application_name = 'acme'")


def tenant_of(owner):
    return owner.scalar(text("SHOW application_name"))


def around(wrapper):
    return lambda job: wraps(job)(lambda: wrapper(job))


def test_a_decorator_that_has_written_gets_the_error(loops, session, rows, events):
    errors = []

    def audited(job):
        if not errors:
            write(session, "audit")
        try:
            job()
        except OutageError as error:
            errors.append(error)
            session.commit()

    loops.run("scheduler", lambda number: failing_once()(session, number), around(audited))
    assert (["attempt 1", "attempt 2", "audit"], [DROPPED]) == (rows(), events())


@pytest.mark.parametrize("kind", ["Session", "Session.begin", "connect", "begin"])
def test_no_retry_runs_without_the_decorators_setting(loops, engine, rows, events, kind):
    def for_tenant(job):
        with Session(engine) if "Session" in kind else getattr(engine, kind)() as owner:
            owners.append(owner)
            if kind == "Session.begin":
                owner.begin()
            owner.execute(TENANT)
            job()
            owner.commit()

    def work(number):
        write(owners[-1], f"{tenant_of(owners[-1])} {number}")
        if number == 1:
            raise OutageError

    owners = []
    loops.run("scheduler", work, around(for_tenant))
    assert (["acme 2"], [DROPPED]) == (rows(), events())


@pytest.mark.parametrize("block", ["engine.begin", "session.begin"])
def test_a_block_without_a_statement_counts(loops, engine, session, rows, events, block):
    def atomic(job):
        with (engine if block == "engine.begin" else session).begin() as begun:
            owners.append(begun if block == "engine.begin" else session)
            job()

    def work(number):
        write(owners[-1], f"attempt {number}")
        if number == 1:
            raise OutageError

    owners = []
    loops.run("scheduler", work, around(atomic))
    assert (["attempt 2"], [DROPPED]) == (rows(), events())


@pytest.mark.parametrize("kind", ["Session", "Connection"])
def test_what_a_decorator_leaves_is_rolled_back_after_it(loops, engine, rows, events, kind):
    """Otherwise the next slot would commit it."""
    with Session(engine) if kind == "Session" else engine.connect() as owner:
        decorator = around(lambda job: (owner.execute(TENANT), job()))
        loops.run("scheduler", lambda number: failing_once()(owner, number), decorator)
    assert (["attempt 2"], [DROPPED, ROLLED_BACK]) == (rows(), events())


def test_what_an_async_decorator_leaves_is_rolled_back_after_it(loops, engine, rows, events):
    async def main():
        async with async_session(engine) as session:

            @loops.job(slot="1s")
            async def job():
                numbers.append(len(numbers) + 1)
                await session.run_sync(failing_once(), numbers[-1])
                is_over.set()

            @wraps(job)
            async def for_tenant():
                if not is_over.is_set():
                    await session.execute(TENANT)
                    await job()

            async with AsyncScheduler(for_tenant):
                await asyncio.wait_for(is_over.wait(), PATIENCE_S)

    numbers, is_over = [], asyncio.Event()
    asyncio.run(main())
    assert (["attempt 2"], [DROPPED, ROLLED_BACK]) == (rows(), events())


def test_a_decorator_that_has_ended_its_transaction_costs_no_retry(loops, session, rows, events):
    decorator = around(lambda job: (read(session), session.commit(), job()))
    loops.run("scheduler", lambda number: failing_once()(session, number), decorator)
    assert (["attempt 2"], [ROLLED_BACK]) == (rows(), events())


def test_a_job_with_its_own_session_is_retried_under_an_open_decorator(loops, engine, session, rows, events):
    def audited(job):
        if not session.in_transaction():
            write(session, "audit")
        job()

    def work(number):
        with Session(engine) as own:
            failing_once()(own, number)

    loops.run("scheduler", work, around(audited))
    session.commit()
    assert (["attempt 2", "audit"], []) == (rows(), events())

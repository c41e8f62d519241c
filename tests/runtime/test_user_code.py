"""Each call of user code begins with usable connections of Django, and leaves none behind."""

import asyncio
import functools
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import asgiref
import pytest
from asgiref.sync import SyncToAsync, ThreadSensitiveContext, async_to_sync, sync_to_async
from django.db import connection, connections, transaction

import zkcoord
from tests.support.servers.databases import Postgres
from tests.support.servers.django_site import database as database
from tests.support.servers.django_site import execute, in_stock
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import compat, recipes, znodes
from zkcoord._runtime import private_names, user_code
from zkcoord.recipes import once


@pytest.fixture(autouse=True)
def _asgirefs_thread_ends_with_the_test(monkeypatch):
    with ThreadPoolExecutor(1) as executor:
        monkeypatch.setattr(SyncToAsync, "single_thread_executor", executor)
        yield


class Orm:
    """User code that makes a query. It remembers the connections that it has used."""

    def __init__(self):
        self.used = []

    def __call__(self, *_):
        execute("SELECT 1")
        self.used.append(connections["default"])

    async def call(self, *_):
        await sync_to_async(self.__call__)()

    def are_closed(self):
        return bool(self.used) and all(each.connection is None for each in self.used)


def nothing(*_):
    pass


async def nothing_async(*_):
    pass


def job(function, client, path, slot="1000d", **options):
    return once(path, slot=slot, client=client, **options)(function)


def scheduler(orm, client, path):
    with recipes.Scheduler(job(orm, client, path, "1s")):
        wait_until(orm.are_closed)


def decorator_above_once(orm, client, path):
    inner = job(orm, client, path, "1s")

    @functools.wraps(inner)
    def connected():
        connection.ensure_connection()
        inner()

    with recipes.Scheduler(connected):
        wait_until(orm.are_closed)


def failing_attempts(orm, client, path):
    with pytest.raises(ZeroDivisionError):
        job(lambda: orm() or 1 / 0, client, path, retry_delay=0)()


def on_lost(orm, client, path):
    lock = zkcoord.ZkLock(path, client=client)
    grant = lock.acquire()
    grant.on_lost(orm)
    lock.break_holder(grant.token)
    wait_until(orm.are_closed)


def on_revoke(orm, client, path):
    with (lock := zkcoord.ZkLock(path, client=client)) as grant:
        grant.on_revoke(orm)
        lock.revoke(wait=0)
        wait_until(orm.are_closed)


def election(orm, client, path):
    election = recipes.LeaderElection(path, client=client)
    election.run(lambda term: (orm(), election.stop(0)))


def partitioner(orm, client, path):
    partitioner = recipes.Partitioner(path, shards=2, client=client)
    running = in_thread(lambda: partitioner.run(lambda shard: (orm(), shard.lost.wait())))
    wait_until(lambda: len(orm.used) == 2)
    partitioner.stop()
    running.result(PATIENCE_S)


def watch(orm, client, path, option="on_change"):
    znodes.create(path, b"{}", client=client)
    with recipes.ConfigWatch(path, client=client, **{option: orm}):
        wait_until(orm.are_closed)


async def until_closed(orm):
    async with asyncio.timeout(PATIENCE_S):
        while not orm.are_closed():
            await asyncio.sleep(0.01)


async def async_scheduler(orm, client, path):
    async with recipes.AsyncScheduler(job(orm.call, client, path, "1s")):
        await until_closed(orm)


async def scheduler_started_by_a_request(orm, client, path):
    async with ThreadSensitiveContext():
        await async_scheduler(orm, client, path)


async def async_election(orm, client, path):
    async def lead(term):
        await orm.call()
        election.stop(0)

    election = recipes.AsyncLeaderElection(path, client=client)
    await election.run(lead)
    await until_closed(orm)  # `stop` has cancelled the term


async def async_partitioner(orm, client, path):
    async def own(shard):
        await orm.call()
        if len(orm.used) == 2:
            are_owned.set()
        await shard.lost.wait()

    partitioner, are_owned = recipes.AsyncPartitioner(path, shards=2, client=client), asyncio.Event()
    running = asyncio.create_task(partitioner.run(own))
    await are_owned.wait()
    await partitioner.stop()
    await running
    await until_closed(orm)


async def in_a_request(orm, client, path):
    async with ThreadSensitiveContext():
        await job(orm.call, client, path)()


async def loop_inside_a_view(orm, client, path):
    async with ThreadSensitiveContext():
        await sync_to_async(lambda: asyncio.run(job(orm.call, client, path)()))()


SITES = {
    "once": lambda orm, *where: job(orm, *where)(),
    "once, coroutine": lambda orm, *where: job(orm.call, *where)(),
    "once, async_to_sync": lambda orm, *where: async_to_sync(job(orm.call, *where))(),
    "on_end": lambda orm, *where: job(nothing, *where, on_end=orm)(),
    "on_end is a coroutine": lambda orm, *where: job(nothing, *where, on_end=orm.call)(),
    "on_end of a coroutine": lambda orm, *where: job(nothing_async, *where, on_end=orm)(),
    "on_end, both coroutines": lambda orm, *where: job(nothing_async, *where, on_end=orm.call)(),
    "RunOnce": lambda orm, client, path: recipes.RunOnce(path, client=client).run(orm),
    "RunOnce, slot": lambda orm, client, path: recipes.RunOnce(path, client=client).run(orm, slot="day"),
    "AsyncRunOnce": lambda orm, client, path: recipes.AsyncRunOnce(path, client=client).run(orm.call),
    "parse of a watch": lambda *arguments: watch(*arguments, option="parse"),
    **{
        site.__name__: site
        for site in (
            *(
                scheduler,
                decorator_above_once,
                failing_attempts,
                on_lost,
                on_revoke,
                election,
                partitioner,
                watch,
            ),
            *(async_scheduler, scheduler_started_by_a_request, async_election, async_partitioner),
            *(in_a_request, loop_inside_a_view),
        )
    },
}


@pytest.mark.parametrize("site", SITES.values(), ids=SITES)
def test_no_connection_is_left_behind(site, coordinator, path):
    orm = Orm()
    if asyncio.iscoroutine(rest := site(orm, coordinator, path)):
        asyncio.run(rest)
    assert orm.are_closed()


def test_kazoos_election_leaves_none_either(zk, path):
    compat.Election(zk, path).run(orm := Orm())
    assert orm.are_closed()


def sell():
    execute("INSERT INTO stock VALUES (NULL, 5)")


async def sell_async():
    await sync_to_async(sell)()


@contextmanager
def without_autocommit():
    transaction.set_autocommit(False)
    yield
    transaction.commit()
    transaction.set_autocommit(True)


@pytest.mark.parametrize("function", [sell, sell_async])
def test_the_callers_transaction_is_not_touched(zk_fake_store, function):
    call = job(function, None, "/job")
    with without_autocommit():
        sell()
        call() if function is sell else async_to_sync(call)()
        assert ([(5,), (5,)], []) == (execute("SELECT count FROM stock"), in_stock())
    assert [(5,), (5,)] == in_stock()


def test_a_caller_without_autocommit_can_commit_what_the_job_wrote(zk_fake_store):
    manual = connections["manual"]
    job(lambda: manual.cursor().execute("INSERT INTO stock VALUES (1, 5)"), None, "/job")()
    manual.commit()
    assert [(5,)] == in_stock()


def test_the_caller_can_go_on_reading_its_query(zk_fake_store):
    execute("INSERT INTO stock VALUES (1, 5), (2, 5), (3, 5)")
    rows = connection.cursor().execute("SELECT id FROM stock")
    assert [[(1,)]] * 3 == [job(execute, None, f"/job/{id}")("SELECT 1") for (id,) in rows]


@pytest.mark.parametrize("run", [lambda main: asyncio.run(main()), lambda main: async_to_sync(main)()])
def test_a_coroutine_that_ends_leaves_the_connection_of_another_open(zk_fake_store, run):
    execute("INSERT INTO stock VALUES (1, 5), (2, 5)")
    connection.close()
    orm, has_queried, is_reading, has_ended = Orm(), asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def short():
        await orm.call()
        has_queried.set()
        await is_reading.wait()

    async def long():
        await orm.call()
        rows = await sync_to_async(lambda: connection.cursor().execute("SELECT id FROM stock"))()
        is_reading.set()
        await has_ended.wait()
        return await sync_to_async(rows.fetchall)()

    async def main():
        first = asyncio.create_task(job(short, None, "/short")())
        first.add_done_callback(lambda _: has_ended.set())
        await has_queried.wait()
        return await job(long, None, "/long", attempts=1)()

    assert [(1,), (2,)] == run(main)
    assert orm.are_closed()


@pytest.mark.parametrize("opener", ["caller", "job", "other task"])
@pytest.mark.parametrize("use", ["query", "transaction"])
@pytest.mark.parametrize("run", [lambda main: asyncio.run(main()), lambda main: async_to_sync(main)()])
def test_a_direct_call_closes_no_connection_that_another_task_uses(zk_fake_store, run, use, opener):
    sell()
    connection.close()
    has_begun, may_end, block = asyncio.Event(), asyncio.Event(), transaction.atomic()

    async def report():
        await (Orm().call() if opener == "job" else thread_of_the_orm())
        has_begun.set()
        await may_end.wait()

    def begin():
        if use == "query":
            return connection.cursor().execute("SELECT count FROM stock").fetchall
        block.__enter__()
        execute("UPDATE stock SET count = 4")
        return lambda: block.__exit__(None, None, None) or in_stock()

    async def main():
        if opener == "caller":
            await Orm().call()
        running = asyncio.create_task(job(report, None, "/job")())
        await has_begun.wait()
        end = await sync_to_async(begin)()
        may_end.set()
        await running
        return await sync_to_async(lambda: (end(), connection.execute_wrappers, connection.close()))()

    assert ([(5 if use == "query" else 4,)], [], None) == run(main)


def test_direct_calls_leave_no_finalizers_behind(zk_fake_store):
    def finalizers_after_a_call(path):
        asyncio.run(job(Orm().call, None, path)())
        watched = filter(None, (one.peek() for one in list(weakref.finalize._registry)))
        return sum(target is user_code._CallersThread for target, *_ in watched)

    assert finalizers_after_a_call("/first") == finalizers_after_a_call("/second")


def test_a_direct_call_warns_if_django_has_no_list_of_wrappers(zk_fake_store, monkeypatch, caplog):
    monkeypatch.setattr(private_names, "_warned", set())
    connection.ensure_connection()
    monkeypatch.delattr(connection, "execute_wrappers")
    async_to_sync(job(thread_of_the_orm, None, "/job"))()
    monkeypatch.undo()
    wait_until(lambda: "execute_wrappers" in caplog.text)


def test_a_cancellation_does_not_wait_for_a_query(zk_fake_store):
    orm, may_end = Orm(), threading.Event()

    async def slow():
        await sync_to_async(lambda: (orm(), may_end.wait(PATIENCE_S)))()

    async def main():
        task = asyncio.create_task(job(slow, None, "/job")())
        while not orm.used:
            await asyncio.sleep(0.01)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task

    asyncio.run(main())
    assert not orm.are_closed()
    may_end.set()
    wait_until(orm.are_closed)


async def thread_of_the_orm(*_):
    return await sync_to_async(threading.current_thread)()


@pytest.mark.parametrize("kind", ["once", "AsyncRunOnce", "on_end"])
def test_a_direct_call_keeps_its_callers_thread(zk_fake_store, kind):
    threads = []

    async def note(*_):
        threads.append(await thread_of_the_orm())

    async def main():
        await note()
        await {
            "once": job(note, None, "/job"),
            "AsyncRunOnce": lambda: recipes.AsyncRunOnce("/job").run(note),
            "on_end": job(nothing_async, None, "/job", on_end=note),
        }[kind]()

    async_to_sync(thread_of_the_orm)()  # which leaves traces on this thread
    asyncio.run(main())
    assert [threads[0]] * 2 == threads


def test_a_term_has_a_thread_of_its_own_which_its_direct_calls_keep(zk_fake_store):
    threads = []

    async def lead(term):
        threads.extend([await thread_of_the_orm(), await job(thread_of_the_orm, None, "/job")()])
        await election.stop()

    election = recipes.AsyncLeaderElection("/leader")
    asyncio.run(election.run(lead))
    assert threads[0] == threads[1] != asyncio.run(thread_of_the_orm())


@pytest.mark.parametrize("is_busy_first", [True, False])
def test_a_direct_call_does_not_wait_for_another_tasks_query(zk_fake_store, monkeypatch, is_busy_first):
    monkeypatch.setattr(user_code._BorrowedThread, "close_s", 0.01)
    may_end, others = threading.Event(), []

    async def occupy():
        await thread_of_the_orm()
        others.append(asyncio.create_task(sync_to_async(may_end.wait)(PATIENCE_S)))
        await asyncio.sleep(0)

    async def main():
        if is_busy_first:
            await occupy()
        await job(nothing_async if is_busy_first else occupy, None, "/job")()
        may_end.set()
        assert await others[0]

    asyncio.run(main())


@pytest.mark.parametrize("name", user_code._ASGIREF_NAMES)
def test_without_a_private_name_of_asgiref_a_job_runs_with_a_warning(
    zk_fake_store, monkeypatch, caplog, name
):
    monkeypatch.setattr(private_names, "_warned", set())
    monkeypatch.delattr(f"asgiref.sync.{name}")

    assert "done" == asyncio.run(job(asyncio.sleep, None, "/job")(0, "done"))
    assert [True] == [f"'asgiref {asgiref.__version__}' missing='{name}'" in one for one in caplog.messages]


def test_an_error_in_closing_does_not_fail_the_job(zk_fake_store, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        patch.setattr(connections["default"], "close", lambda: 1 / 0)
        assert [(1,)] == job(execute, None, "/job")("SELECT 1")
    assert "closing Django's connection 'default' has failed" in caplog.text


WITHOUT_DJANGO = """
import asyncio, sys
from zkcoord.recipes import once
from zkcoord.testing import fake_store

async def work():
    return 2

def run():
    with fake_store():
        plain = once("/a", slot="day", on_end=repr)(lambda: 1)
        print(plain(), asyncio.run(once("/b", slot="day")(work)()), {"django", "asgiref"} & sys.modules.keys() == set())

run()
import django.db  # without settings
run()
"""


def test_django_is_neither_imported_nor_needs_settings(run_script):
    assert "1 2 True\n1 2 False\n" == run_script(WITHOUT_DJANGO)


ON_POSTGRES = """
import asyncio, os, threading
import django
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from zkcoord.recipes import AsyncScheduler, once

where = {"HOST": "127.0.0.1", "PORT": os.environ["PORT"], "USER": "postgres", "NAME": "postgres"}
kept = {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None, **where}
pooled = {**kept, "CONN_MAX_AGE": 0, "OPTIONS": {"pool": {"min_size": 1, "max_size": 1, "timeout": 20}}}
settings.configure(DATABASES={"default": pooled, "kept": kept})
django.setup()
from django.db import connection, connections

def ask(alias, statement="SELECT pg_backend_pid()"):
    with connections[alias].cursor() as cursor:
        return cursor.execute(statement).fetchone()[0]

async def ask_async(alias):
    return await sync_to_async(ask)(alias)

def job(name, function, **options):
    return once(f"/{name}", slot="1s", client=connection, **options)(function)

async def direct():
    await sync_to_async(ask)("default", f"SELECT pg_terminate_backend({await ask_async('kept')}, 20000)")
    await sync_to_async(lambda: connection.close())()
    print("asgiref's thread has lost its connection:", await job("direct", ask_async, attempts=1)("kept") > 0)

for call in job("plain", ask, attempts=1), async_to_sync(job("coroutine", ask_async, attempts=1)):
    ask("default", f"SELECT pg_terminate_backend({ask('kept')}, 20000)")
    print("the server has dropped the caller's connection:", call("kept") > 0)
connection.close()
asyncio.run(direct())

ended = threading.Semaphore(0)

def on_end(end):
    if end.outcome == "done" and ask("default"):
        ended.release()

async def coroutine():
    await ask_async("default")

async def main():
    jobs = job("a", lambda: ask("default"), on_end=on_end), job("b", coroutine, on_end=on_end)
    async with AsyncScheduler(*jobs):
        return all([await asyncio.to_thread(ended.acquire, timeout=30) for _ in range(4)])

print("a pool of one serves all runs, and then a request:", asyncio.run(main()) and ask("default") > 0)
connection.close()
connection.close_pool()
"""


def test_broken_connections_and_djangos_pool_on_postgresql(run_script):
    with Postgres() as server:
        lines = run_script(ON_POSTGRES, PORT=str(server.port)).splitlines()
    assert ["True"] * 4 == [line.rpartition(" ")[2] for line in lines], lines

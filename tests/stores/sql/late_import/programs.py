"""``programs.py FOLDER ROOT NAME [ARGUMENT]...``: programs that first import the ORM under a lock or in a call."""

import asyncio
import itertools
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import ModuleType

lazy import shop

import zkcoord
from zkcoord import AsyncZkLock, ConfigError, GrantLostError, ZkLock, recipes
from zkcoord._lock.database import kept, waits

ROOT = sys.argv[2]
PATIENCE_S = 30


def lock(name="a", kind=ZkLock, **options):
    return kind(f"{ROOT}/{name}", **options)


def is_held(name="a"):
    return bool(lock(name).queue())


def wait_until_free(name="a"):
    until = time.monotonic() + PATIENCE_S
    while is_held(name):
        assert time.monotonic() < until
        time.sleep(0.01)


def join_timers():
    for thread in threading.enumerate():
        if thread.name == "zkcoord-idle-session":
            thread.join(PATIENCE_S)
            assert not thread.is_alive()


def raises(kind, function):
    with suppress(kind):
        function()
        return False
    return True


# --- under a lock


def change(how, before=""):
    if before:
        __import__(before)
    waits.MAX_WAIT_S = 10 * PATIENCE_S
    finders = list(sys.meta_path)
    with lock():
        assert finders == sys.meta_path
        getattr(shop, how)()
    assert is_held()
    with lock(timeout=PATIENCE_S / 3):  # taken over
        pass
    assert is_held()
    shop.session.commit()
    assert not is_held()
    join_timers()


def in_a_coroutine():
    async def main():
        async with lock(kind=AsyncZkLock):
            shop.write()
        assert await lock(kind=AsyncZkLock).queue()
        shop.session.commit()

    asyncio.run(main())
    wait_until_free()


def committed_inside():
    with lock():
        shop.write()
        shop.session.commit()
    assert not is_held()


def committed_by_a_framework():
    grant = lock().acquire()
    zkcoord.release_after_commit(grant, shop.session, refresh=())
    shop.write()
    shop.session.commit()
    assert not is_held()


def reader():
    waits.MAX_WAIT_S = 0.1
    with suppress(OSError), lock(max_hold=3600) as grant:
        shop.read()
        raise OSError
    wait_until_free()
    grant._hold.limit_at = 0.0
    shop.write()
    shop.session.commit()  # needs the lock no more


def seen_change(when):
    waits.MAX_WAIT_S = 0.1 if when == "at the release" else 2.0
    with lock():
        shop.add() if when == "at the release" else shop.read()
    if when == "later":
        with lock():
            shop.write()
    shop.session.flush()
    join_timers()
    assert is_held()


def error_after_a_change():
    waits.MAX_WAIT_S = 0.1
    with suppress(OSError), lock():
        shop.add()
        raise OSError
    wait_until_free()
    assert raises(GrantLostError, shop.session.commit)


def loss(when):
    with suppress(GrantLostError), lock(max_hold=3600) as grant:
        shop.write()
        if when == "before the release":
            grant._hold.limit_at = 0.0
    grant._hold.limit_at = 0.0
    notes = []
    try:
        shop.session.commit()
    except GrantLostError as error:
        notes = error.__notes__
    assert "import it at startup" in str(notes), notes


def during_the_import():
    """Another thread is still importing it at the acquire of one lock, and at the release of another."""
    early = lock("b").acquire()
    sys.modules["sqlalchemy"], sys.modules["sqlalchemy.orm"] = ModuleType("half"), ModuleType("half")
    with lock():
        early.release()
        del sys.modules["sqlalchemy"], sys.modules["sqlalchemy.orm"]
        shop.write()
    assert (True, False) == (is_held(), is_held("b"))


def two_threads():
    """Both sessions keep both locks, and yet neither thread gets the other's."""

    def on_other(function):
        return pool.submit(function).result(PATIENCE_S)

    with ThreadPoolExecutor(1) as pool:
        theirs = on_other(lock("b", owner="theirs").acquire)
        with lock():
            shop.write()
            on_other(lambda: shop.read(shop.other))
        on_other(lambda: (theirs.release(), shop.read(shop.other)))
        shop.read()
        assert (None, None) == (lock("b").try_acquire(), on_other(lock().try_acquire))


def job():
    recipes.once(f"{ROOT}/job", slot="day")(lambda: shop.write("job"))()
    assert not kept.keeping_transactions


def older_sqlalchemy():
    with lock():
        shop.write()
        del sys.modules["sqlalchemy.orm.session"].SessionTransactionOrigin
    assert not is_held()


# --- in a call that fails


def _owner(loop, front=""):
    if loop == "leader":
        return getattr(recipes, f"{front}LeaderElection")(f"{ROOT}/leader")
    if loop == "shard":
        return getattr(recipes, f"{front}Partitioner")(f"{ROOT}/shards", 1)
    with recipes.WorkQueue(f"{ROOT}/queue") as queue:
        queue.put(b"work")
    return getattr(recipes, f"{front}WorkQueue")(f"{ROOT}/queue")


def _run(loop, work, front=""):
    """Call `work` with rising numbers until it returns. Return the classes of its errors."""
    numbers, errors, is_over = itertools.count(1), [], threading.Event()

    def call(*_):
        try:
            if not is_over.is_set():
                work(next(numbers))
                is_over.set()
        except Exception as error:
            errors.append(type(error))
            raise

    async def call_async(*_):
        call()

    async def main():
        if loop == "scheduler":
            async with recipes.AsyncScheduler(job(call_async)):
                await asyncio.to_thread(is_over.wait, PATIENCE_S)
        else:
            running = asyncio.create_task((owner := _owner(loop, front)).run(call_async))
            await asyncio.to_thread(is_over.wait, PATIENCE_S)
            await owner.stop()
            await running

    job = recipes.once(f"{ROOT}/job", slot="1s", retry_delay=0, attempts=1 if loop == "slots" else 3)
    if front:
        asyncio.run(main())
    elif loop in ("scheduler", "slots"):
        with recipes.Scheduler(job(call)):
            is_over.wait(PATIENCE_S)
    else:
        owner = _owner(loop)
        threading.Thread(target=lambda: (is_over.wait(PATIENCE_S), owner.stop())).start()
        owner.run(call)
    return errors


def failed_call(loop, front="", before=""):
    def work(number):
        shop.write(f"attempt {number}")
        if number == 1:
            raise OSError
        shop.session.commit()

    if before:
        __import__(before)
    errors = _run(loop, work, front)
    # Under asyncio, the session may have the rows of other tasks.
    wanted = ([OSError], ["attempt 1", "attempt 2"]) if front else ([OSError, ConfigError], ["attempt 3"])
    assert wanted == (errors, shop.rows()), (errors, shop.rows())


def next_call_only_commits():
    def work(number):
        if number == 1:
            shop.write()
            raise OSError
        shop.session.commit()

    assert ([OSError, ConfigError], []) == (_run("queue", work), shop.rows())


def session_of_another_thread():
    def work(number):
        if number == 1:
            thread = threading.Thread(target=shop.write)
            thread.start()
            thread.join()
            raise OSError
        shop.read(shop.other)

    assert [OSError] == _run("queue", work)
    commit = recipes.once(f"{ROOT}/other", slot="day")(lambda: shop.session.commit() or "done")
    with ThreadPoolExecutor(1) as pool:
        assert "done" == pool.submit(commit).result(PATIENCE_S)
    assert ["tea"] == shop.rows()


def finished_item(where):
    def handle(item):
        if item.attempt == 2:
            return queue.stop()
        shop.write(item.data.decode())
        if item.data == b"fails":
            raise OSError

    def lead(number):
        if number == 1:
            with queue.claim(timeout=PATIENCE_S):
                shop.write("acknowledged")
            raise OSError
        shop.read()

    with recipes.WorkQueue(f"{ROOT}/items") as queue:
        queue.put_many([b"acknowledged", b"fails"])
        queue.run(handle) if where == "before the failed call" else _run("leader", lead)
    shop.session.commit()
    assert "acknowledged" in shop.rows()


def workers_side_by_side():
    async def handle(item):
        if item.data == b"slow":
            await has_begun.wait()
            shop.write("slow")
            has_written.set()
            await is_retried.wait()
            await queue.stop()
        elif item.attempt == 1:
            has_begun.set()
            await has_written.wait()
            raise OSError
        else:
            shop.write("retried")
            is_retried.set()

    async def main():
        await queue.put_many([b"slow", b"fails"])
        await queue.run(handle, workers=2)

    has_begun, has_written, is_retried = asyncio.Event(), asyncio.Event(), asyncio.Event()
    queue = recipes.AsyncWorkQueue(f"{ROOT}/items")
    asyncio.run(main())
    shop.session.commit()
    assert ["retried", "slow"] == shop.rows(), shop.rows()


def task_beside_a_job():
    @recipes.once(f"{ROOT}/job", slot="1s", retry_delay=0)
    async def job():
        if not has_begun.is_set():
            has_begun.set()
            await has_written.wait()
            raise OSError
        shop.read()
        is_retried.set()

    async def main():
        async with recipes.AsyncScheduler(job):
            await has_begun.wait()
            shop.write("task")
            has_written.set()
            await is_retried.wait()

    has_begun, has_written, is_retried = asyncio.Event(), asyncio.Event(), asyncio.Event()
    asyncio.run(main())
    shop.session.commit()
    assert ["task"] == shop.rows(), shop.rows()


def loop_in_a_job(importer):
    def work(number):
        shop.add(f"attempt {number}")
        if number == 1:
            raise OSError
        shop.session.commit()

    @recipes.once(f"{ROOT}/outer", slot="day", attempts=1)
    def outer():
        if importer == "job":
            shop.add("job")
        _run("queue", work)

    outer()
    assert "job" in shop.rows() if importer == "job" else ["attempt 3"] == shop.rows(), shop.rows()


def direct_call():
    @recipes.once(f"{ROOT}/job", slot="day", retry_delay=0)
    def job():
        shop.write()
        raise OSError

    try:
        job()
    except OSError as error:
        notes = error.__notes__
    with lock():
        shop.session.commit()
    assert (True, ["tea"]) == ("first imported during the call" in notes[0], shop.rows())


if __name__ == "__main__":
    assert "sqlalchemy" not in sys.modules
    globals()[sys.argv[3]](*sys.argv[4:])
    print("right")

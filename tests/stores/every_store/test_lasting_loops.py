"""A loop that runs for the life of a process survives a refusal of what has worked, and never ends in silence."""

import asyncio
import os
import select
import sqlite3
import sys
import uuid
from contextlib import ExitStack, closing, contextmanager, suppress
from types import SimpleNamespace
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest
import redis
from kazoo.exceptions import NoAuthError, NoNodeError, QuotaExceededError
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from tests.support.servers.stores import IS_FULL
from tests.support.servers.zookeeper import free_port
from tests.support.subprocesses import cli
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    ConfigError,
    Coordinator,
    QueueConflictError,
    close_connections,
    recipes,
    znodes,
)
from zkcoord._stores.choose import lock_for
from zkcoord.server import EmbeddedServer

# --- Stores. Each refuses its user `client` (for commands: `hosts`) between `refuse` and `allow`, but never `admin`.


@contextmanager
def on_zookeeper(request, what):
    with EmbeddedServer() as server, Coordinator(server.hosts) as admin, Coordinator(server.hosts) as client:
        admin.connect(PATIENCE_S)
        faults = ExitStack()

        def refuse():
            if what == "login":
                client.client.auth_data.add(("unknown", "example"))
                faults.callback(client.client.auth_data.clear)
            else:
                code = (NoAuthError if what == "permission" else QuotaExceededError).code
                faults.enter_context(server.faults.fail(code, path="/*/job*"))
            for session in {*server.sessions()} - {admin.session_id}:
                server.expire(session)

        yield SimpleNamespace(
            hosts=server.hosts, client=client, admin=admin, refuse=refuse, allow=faults.close
        )


@contextmanager
def on_redis(request, what):
    admin, user, url = new_user(request, "redis")
    with redis.Redis.from_url(admin) as server:

        def refuse():
            server.execute_command("ACL", "SETUSER", user, "off" if what == "login" else "resetkeys")
            server.execute_command("CLIENT", "KILL", "USER", user)

        def allow():
            server.execute_command("ACL", "SETUSER", user, "on", ">example", "~*", "&*", "+@all")

        allow()
        yield SimpleNamespace(hosts=url, client=url, admin=admin, refuse=refuse, allow=allow)


@contextmanager
def on_postgres(request, what):
    admin, user, url = new_user(request, "postgres")
    with psycopg.connect(admin, autocommit=True) as server:

        def refuse():
            server.execute(f"ALTER ROLE {user} {'NOLOGIN' if what == 'login' else 'NOSUPERUSER'}")
            server.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{user}'")

        def allow():
            server.execute(f"ALTER ROLE {user} LOGIN SUPERUSER")

        recipes.once(f"/{user}", slot="v1", client=admin)(lambda: None)()  # The user must not own the tables.
        server.execute(f"CREATE ROLE {user} LOGIN SUPERUSER")
        yield SimpleNamespace(hosts=url, client=url, admin=admin, refuse=refuse, allow=allow)


@contextmanager
def on_mariadb(request, what):
    admin, user, url = new_user(request, "mariadb")
    with pymysql.connect(host="127.0.0.1", port=urlsplit(admin).port, user="root") as server:

        def refuse():
            server.query(f"ALTER USER {user} IDENTIFIED BY 'another'")
            server.query(f"KILL USER {user}")

        def allow():
            server.query(f"GRANT ALL ON shop.* TO {user} IDENTIFIED BY 'example'")

        allow()
        yield SimpleNamespace(hosts=url, client=url, admin=admin, refuse=refuse, allow=allow)


@contextmanager
def on_sqlite(request, what):
    """The file cannot be opened for a while, as when its volume is missing."""
    folder = request.getfixturevalue("tmp_path")
    volume = folder / "volume"
    with closing(sqlite3.connect(folder / "locks.db")):
        url = f"sqlite:///{volume}/locks.db"

    def refuse():
        volume.unlink()
        close_connections()

    def allow():
        volume.symlink_to(folder)

    allow()
    yield SimpleNamespace(
        hosts=url, client=url, admin=f"sqlite:///{folder}/locks.db", refuse=refuse, allow=allow
    )


def new_user(request, kind):
    """Return the administrator's URL, a new user's name, and that user's URL."""
    admin, user = request.getfixturevalue("hosts_of")(kind), f"u{uuid.uuid4().hex[:12]}"
    parts = urlsplit(admin)
    return admin, user, parts._replace(netloc=f"{user}:example@127.0.0.1:{parts.port}").geturl()


@pytest.fixture
def store(request):
    kind, what = request.param.split()
    with globals()[f"on_{kind}"](request, what) as made:
        yield made


class Program:
    """Runs recipes in the background, with threads or asyncio. `seen` gets what they yield or give to `work`."""

    def __init__(self, is_async, stack):
        self.is_async, self.stack, self.seen = is_async, stack, []
        self.work = self._work_async if is_async else self._work

    def make(self, name, *arguments, **options):
        return getattr(recipes, "Async" * self.is_async + name)(*arguments, **options)

    def start(self, function, *arguments, stop):
        """Call a function until the test ends; return its future."""
        if not self.is_async:
            running = in_thread(function, *arguments)
            self.stack.callback(running.exception, PATIENCE_S)
            self.stack.callback(stop)
            return running
        is_over = znodes.AsyncEvent()

        async def main():
            task = asyncio.ensure_future(function(*arguments))
            task.add_done_callback(lambda _: is_over.set())
            await is_over.wait()
            await stop()
            await task

        running = in_thread(asyncio.run, main())
        self.stack.callback(running.exception, PATIENCE_S)
        self.stack.callback(is_over.set)
        return running

    def follow(self, states, *, stop):
        async def collect(states):
            async for state in states:
                self.seen.append(state)

        return self.start(collect if self.is_async else self.seen.extend, states, stop=stop)

    def _work(self, term):
        self.seen.append(term)
        term.lost.wait()

    async def _work_async(self, term):
        self.seen.append(term)
        await term.lost.wait()


@pytest.fixture(params=["threads", "asyncio"])
def program(request, store):
    with ExitStack() as stack:
        yield Program(request.param == "asyncio", stack)


# --- Loops. Each yields its future once it is started, yields again once it works, and ends if it still works then.


def standby(program, store, path):
    election = program.make("LeaderElection", path, client=store.client)
    with lock_for(path, client=store.admin):
        yield program.start(election.run, program.work, stop=election.stop)
        # The queue lists a candidate before that has its answer.
        campaign = wait_until(lambda: election._campaigns.get(os.getpid()))
        wait_until(lambda: any(call.first_position for call in list(campaign.lock._waiting)))
        yield
    wait_until(lambda: election.is_leading)


def leader(program, store, path):
    async def briefly(term):
        program.seen.append(term)

    election = program.make("LeaderElection", path, client=store.client)
    yield program.start(
        election.run, briefly if program.is_async else program.seen.append, stop=election.stop
    )
    yield from works_again(program)


def observer(program, store, path):
    election = program.make("LeaderElection", path, client=store.client)
    yield program.follow(election.observe(), stop=election.stop)
    with recipes.LeaderElection(path, client=store.admin).lead():
        wait_until(lambda: any(program.seen))
        yield
    with recipes.LeaderElection(path, client=store.admin).lead() as term:
        wait_until(lambda: term.token in [leader.token for leader in program.seen if leader])


def scheduler(program, store, path):
    async def tick():
        program.seen.append("tick")

    job = recipes.once(path, slot="1s", client=store.client)
    made = program.make("Scheduler", job(tick if program.is_async else lambda: program.seen.append("tick")))
    yield program.start(made.run, stop=made.stop)
    wait_until(lambda: program.seen)
    # Keeps the refusal out of a run, which would try to record its result until its lease of a minute has ended.
    with lock_for(f"{path}/lock", client=store.admin):
        yield
        program.seen.clear()
    wait_until(lambda: program.seen)


def partitioner(program, store, path):
    made = program.make("Partitioner", path, 1, client=store.client)
    yield program.start(made.run, program.work, stop=made.stop)
    wait_until(lambda: program.seen)
    yield
    wait_until(lambda: program.seen[1:])


def workers(program, store, path):
    async def note(item):
        program.seen.append(item)

    made = program.make("WorkQueue", path, client=store.client)
    yield program.start(made.run, note if program.is_async else program.seen.append, stop=made.close)
    with recipes.WorkQueue(path, client=store.admin) as producer:
        producer.put(b"before")
        wait_until(lambda: not producer.size())
        yield
        producer.put(b"after")
        wait_until(lambda: not producer.size())


def registry(program, store, path):
    made = program.make("ServiceRegistry", path, client=store.client)
    yield program.follow(made.watch("orders"), stop=made.close)
    wait_until(lambda: program.seen)
    yield
    with recipes.ServiceRegistry(path, client=store.admin) as other:
        other.register(recipes.ServiceInstance("orders", "127.0.0.1", 8080))
        wait_until(lambda: program.seen[-1])


def setting(program, store, path):
    watch = program.make("ConfigWatch", path, program.seen.append, client=store.client)
    yield program.start(watch.wait_for, lambda _: False, stop=watch.close)
    wait_until(lambda: program.seen)
    yield
    znodes.create(path, b"1", client=store.admin)
    wait_until(lambda: program.seen[-1].is_there)


def works_again(program):
    wait_until(lambda: program.seen)
    yield
    program.seen.clear()
    wait_until(lambda: program.seen)


ZOOKEEPER = ["zookeeper login", "zookeeper permission"]
LOGINS = ["redis login", "postgres login", "sqlite file", *["mariadb login"] * IS_FULL]
PERMISSIONS = ["redis permission", "postgres permission"]
EVERYWHERE = [*ZOOKEEPER, *LOGINS, *PERMISSIONS]

#: Each loop, its stores, its event during a refusal, and that of its end; None if no refusal ends it.
LOOPS = [
    (standby, EVERYWHERE, "election.refused", None),
    (leader, EVERYWHERE, "election.refused", "election.ended"),
    (observer, EVERYWHERE, "election.refused", "election.ended"),
    (scheduler, EVERYWHERE if IS_FULL else ["redis login"], "scheduler.run_failed", None),
    (partitioner, ZOOKEEPER, "partitioner.refused", "partitioner.ended"),
    (workers, ZOOKEEPER, "queue.refused", "queue.ended"),
    (registry, ZOOKEEPER, "registry.refused", "registry.ended"),
    (setting, ZOOKEEPER, "config.refused", None),
]


def events(caplog):
    return [getattr(record, "zkcoord_event", "") for record in caplog.records]


@pytest.mark.parametrize(
    ("loop", "store", "event"),
    [
        (loop, store, "session.refused" if store == "zookeeper login" else event)
        for loop, stores, event, _ in LOOPS
        for store in stores
    ],
    indirect=["store"],
)
def test_a_loop_that_has_worked_logs_a_refusal_and_goes_on(loop, store, event, program, path, caplog):
    with closing(loop(program, store, path)) as steps:
        running = next(steps)
        next(steps)
        if isinstance(store.client, Coordinator):  # Its login counts from the answer to its first heartbeat.
            wait_until(lambda: store.client.admission.was_admitted)
        store.refuse()
        wait_until(lambda: event in events(caplog) or running.done())
        store.allow()

        assert not running.done(), running.exception()
        next(steps, None)


@pytest.mark.parametrize(
    ("loop", "store", "event"),
    [(loop, store, event) for loop, stores, _, event in LOOPS if event for store in stores],
    indirect=["store"],
)
def test_settings_that_have_never_worked_end_it_with_a_log_record(loop, store, event, program, path, caplog):
    store.refuse()

    assert isinstance(next(loop(program, store, path)).exception(PATIENCE_S), ConfigError)
    assert 1 == events(caplog).count(event)


@pytest.mark.parametrize("store", LOGINS, indirect=True)
def test_after_any_login_a_new_election_waits_but_a_single_acquire_raises(store, program, path, caplog):
    lock = lock_for(path, client=store.client)
    lock.acquire().release()
    store.refuse()
    close_connections()

    with pytest.raises(ConfigError, match="the server rejects this client") as raised:
        lock.acquire()
    assert (ConfigError, False) == (type(raised.value), raised.value.is_passing_refusal)
    next(leader(program, store, path))
    wait_until(lambda: "election.refused" in events(caplog))
    store.allow()
    wait_until(lambda: program.seen)


@pytest.mark.parametrize("store", ["zookeeper permission", *PERMISSIONS], indirect=True)
def test_a_lock_on_another_path_proves_no_permission(store, program, path):
    lock_for(f"{path}-other", client=store.client).acquire().release()
    store.refuse()

    assert isinstance(next(leader(program, store, path)).exception(PATIENCE_S), ConfigError)


@pytest.mark.parametrize("store", ["zookeeper permission"], indirect=True)
def test_another_error_ends_a_loop_that_has_worked(store, program, path, caplog):
    running = next(leader(program, store, path))
    wait_until(lambda: program.seen)
    znodes.create(f"{path}/{'0' * 32}__lock__0000000000", client=store.admin)

    assert isinstance(running.exception(PATIENCE_S), QueueConflictError)
    assert "election.ended" in events(caplog)


@pytest.mark.slow
@pytest.mark.parametrize("store", ["redis login"], indirect=True)
def test_a_refused_observer_names_no_leader(store, program, path):
    with closing(observer(program, store, path)) as steps:
        next(steps), next(steps)
        store.refuse()
        wait_until(lambda: program.seen[-1] is None)
        store.allow()
        wait_until(lambda: program.seen[-1])


@pytest.mark.parametrize("store", ["zookeeper permission"], indirect=True)
def test_a_standby_survives_a_refusal_as_it_takes_over(store, program, path, caplog):
    with closing(standby(program, store, path)) as steps:
        running = next(steps)
        next(steps)
        store.admin.client.set_acls(path, [make_acl("world", "anyone", delete=True, admin=True)])
    wait_until(lambda: "election.refused" in events(caplog) or running.done())
    with suppress(NoNodeError):  # An empty directory may have been deleted.
        store.admin.client.set_acls(path, OPEN_ACL_UNSAFE)

    assert not running.done(), running.exception()
    wait_until(lambda: program.seen)


@pytest.mark.parametrize("is_stopped", [True, False])
@pytest.mark.parametrize("recipe", ["election", "partitioner", "registry"])
def test_a_closed_client_is_logged_only_if_the_loop_was_not_stopped(recipe, is_stopped, path, caplog):
    async def main(client):
        if recipe == "election":
            made = recipes.AsyncLeaderElection(path, client=client)
            loop, stop = anext(made.observe(), None), made.stop
        elif recipe == "partitioner":
            made = recipes.AsyncPartitioner(path, 1, client=client)
            loop, stop = made.run(lambda shard: shard.lost.wait()), made.stop
        else:
            made = recipes.AsyncServiceRegistry(path, client=client)
            loop, stop = anext(made.watch("orders"), None), made.close
        task = asyncio.ensure_future(loop)
        await asyncio.sleep(0)
        if is_stopped:
            await stop(timeout=0)
        client.close()
        with suppress(AcquireCancelledError):
            await task

    with Coordinator(f"127.0.0.1:{free_port()}") as client:
        asyncio.run(main(client))

    assert is_stopped != (f"{recipe}.ended" in events(caplog))


FOR_COMMANDS = [store for store in EVERYWHERE if store not in ("zookeeper login", "sqlite file")]

#: The command, which reports its wait as soon as it knows its place in the queue.
ELECT = """
import sys
from zkcoord.cli import app
from zkcoord.cli.run import loop

def look(lock):
    return not any(call.first_position for call in list(lock._waiting)) or loop.say("standing by")

loop.reporting_holder = lambda lock: loop.polling_in_background(lambda: look(lock), 0.01)
sys.exit(app.run(sys.argv[1:]))
"""


def wait_said(process, text):
    said = b""
    while text not in said:
        assert select.select([process.stderr], [], [], PATIENCE_S)[0], said
        said += (more := os.read(process.stderr.fileno(), 4096))
        assert more, said


@pytest.mark.system
@pytest.mark.parametrize("store", [*FOR_COMMANDS, "zookeeper quota"], indirect=True)
def test_elect_stands_by_through_a_refusal(store, spawn, path):
    with lock_for(path, client=store.admin):
        process = spawn(
            store.hosts, "elect", path, "--", "echo", "I lead", program=[sys.executable, "-c", ELECT]
        )
        wait_said(process, b"standing by")
        store.refuse()
        wait_said(process, b"election.refused")
        store.allow()

    assert (0, "I lead\n") == cli.finish(process)[:2]


@pytest.mark.system
@pytest.mark.parametrize("store", FOR_COMMANDS, indirect=True)
def test_elect_exits_if_its_settings_have_never_worked(store, spawn, path):
    store.refuse()

    assert (64, "") == cli.finish(spawn(store.hosts, "elect", path, "--", "echo", "I lead"))[:2]

"""No child inherits an open SQLite file from zkcoord. ``tests/hosts`` shows the rows that it would lose."""

import os

import pytest

from tests.stores.sql.test_traced_sqlite import TRACE_SQLITE

pytestmark = [
    pytest.mark.servers("embedded"),
    pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="needs /proc"),
]

HEAD = """
import contextlib, functools, os, sqlite3, sys, threading, time, types
import zkcoord
os.chdir(os.environ["FOLDER"])
FILE, URL = os.path.realpath("app.db"), "sqlite:///app.db"
sys.unraisablehook = lambda failure: print("a hook has raised", repr(failure.exc_value))
with contextlib.closing(sqlite3.connect(FILE)) as database:
    database.execute("PRAGMA journal_mode = WAL")

def is_open():
    return any(os.path.realpath(one).startswith(FILE) for one in list(os.scandir("/proc/self/fd")))

def fork():
    if not (child := os.fork()):
        os._exit(is_open())
    return "inherited" if os.waitpid(child, 0)[1] else "closed"
"""


@pytest.fixture
def run(run_script, tmp_path):
    return lambda source: run_script(HEAD + source, FOLDER=str(tmp_path)).split()


CLIENTS = {
    "url": "client = URL",
    "url for asyncio": "client = 'sqlite+aiosqlite:///app.db'",
    "engine": "import sqlalchemy; client = sqlalchemy.create_engine(URL)",
    "function": "client = lambda: sqlite3.connect('app.db')",
    "function that sets WAL": "client = lambda: sqlite3.connect(FILE).execute('PRAGMA journal_mode = WAL').connection",
    "partial": "client = functools.partial(sqlite3.connect, 'app.db')",
    "django": """
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": FILE}})
from django.db import connection as client""",
}

HELD = """
locks = [
    zkcoord.SqlLock("/lock", client=client, lease=600),
    zkcoord.SqlSemaphore("/semaphore", permits=1, client=client, lease=600),
    zkcoord.SqlReadWriteLock("/shared", client=client, lease=600).write,
]
grants = [lock.acquire(timeout=30) for lock in locks]
os.mkdir("elsewhere")
os.chdir("elsewhere")
print(is_open(), fork(), all([grant.release() for grant in grants]), fork(), os.listdir())
"""


@pytest.mark.parametrize("client", CLIENTS.values(), ids=CLIENTS)
def test_file_is_closed_and_held_locks_survive_in_another_directory(run, client):
    assert ["True", "closed", "True", "closed", "[]"] == run(client + HELD)


#: SQLite forbids this, but it works as long as the lock's connection keeps the log.
OWN_CONNECTION = """
connect = lambda: contextlib.closing(sqlite3.connect(FILE, isolation_level=None))
(from_parent, to_child), (from_child, to_parent) = os.pipe(), os.pipe()
with zkcoord.SqlLock("/job", client=URL, lease=600, timeout=30):
    with connect() as own:
        own.execute("CREATE TABLE rows (number)")
        if not (child := os.fork()):
            with connect() as new:
                new.execute("INSERT INTO rows VALUES (1)")
                os.write(to_parent, b"x")
                os.read(from_parent, 1)
                new.execute("INSERT INTO rows VALUES (2)")
            os._exit(0)
        os.read(from_child, 1)
    os.write(to_child, b"x")
    os.waitpid(child, 0)
    print(fork())
with connect() as own:
    print(*own.execute("SELECT count(*) FROM rows").fetchone())
"""


def test_holder_that_forks_with_its_own_connection_and_then_closes_it_loses_no_row(run):
    assert ["closed", "2"] == run(OWN_CONNECTION)


OTHER_PROCESS = """
import subprocess
code = "import sqlite3; own = sqlite3.connect('app.db'); own.execute('CREATE TABLE rows (n)'); input('.')"
with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
    other.stdout.read(1)
    with zkcoord.SqlLock("/job", client=URL, lease=600, timeout=30):
        print(fork(), is_open())
    other.communicate(b"\\n")
"""


def test_log_of_another_process_keeps_no_shared_file_open_after_a_fork(run):
    assert ["closed", "False"] == run(OTHER_PROCESS)


CONNECT = """
from zkcoord._stores.sql import backend, sqlite_file
connection = backend.SqlBackend(URL).connect()
connection.execute("CREATE TABLE zkcoord_rows (number)")
"""

FAILED = """
with contextlib.closing(sqlite3.connect(FILE)) as other:
    other.execute("BEGIN IMMEDIATE")
    try:
        connection.execute("INSERT INTO zkcoord_rows VALUES (1)")
    except sqlite3.OperationalError as error:
        kept = error
print(kept.sqlite_errorname, fork())
"""


@pytest.mark.parametrize("tracer", ["", TRACE_SQLITE], ids=["plain", "traced"])
def test_error_of_a_blocked_statement_does_not_keep_the_file_open(run, tracer):
    assert ["SQLITE_BUSY", "closed"] == run(tracer + CONNECT + FAILED)


#: A statement runs until `may_end()`, and its thread then goes straight on to the next.
BUSY = """
class Slow:
    def __conform__(self, _):
        has_begun.set()
        while not may_end():
            time.sleep(0.001)
        return 1

def insert():
    connection.execute("INSERT INTO zkcoord_rows VALUES (?)", [Slow()])
    connection.execute("INSERT INTO zkcoord_rows VALUES (2)")

has_begun, thread, result = threading.Event(), threading.Thread(target=insert), None
thread.start()
has_begun.wait()
result = fork()
thread.join()
print(result, *connection.execute("SELECT count(*) FROM zkcoord_rows").fetchone())
"""


def test_fork_waits_for_a_running_statement_and_the_next_waits_for_the_fork(run):
    slow_fork = "os.register_at_fork(before=lambda: thread.join(0.2))"  # runs after zkcoord's hook
    patient = "sqlite_file._FORK_WAIT_S, may_end = 600.0, lambda: sqlite_file._forks"
    assert ["closed", "2"] == run(slow_fork + CONNECT + patient + BUSY)


def test_statement_that_does_not_end_does_not_stop_the_fork(run):
    assert ["inherited", "2"] == run(CONNECT + "may_end = lambda: result" + BUSY)


#: Another thread's connect has the file open until `may_end()`.
CONNECTING = """
from zkcoord._stores.sql import backend, sqlite_file

def slow(*arguments, connect=sqlite3.connect, **options):
    connection = connect(*arguments, **options)
    connection.execute("PRAGMA journal_mode = WAL")
    has_begun.set()
    while not may_end():
        time.sleep(0.001)
    return connection

store = backend.SqlBackend(client)
if isinstance(client, types.FunctionType):
    store.connect().close()  # only this shows that it leads to SQLite
sqlite3.connect = sqlite3.dbapi2.connect = slow
has_begun, thread, result = threading.Event(), threading.Thread(target=store.connect), None
%s
thread.start()
has_begun.wait()
result = fork()
thread.join()
print(result, len(sqlite_file._connects))
"""


@pytest.mark.parametrize("client", ["url", "url for asyncio", "engine", "function", "django"])
def test_fork_waits_for_a_connect(run, client):
    patient = (
        "sqlite_file._CONNECT_WAIT_S, may_end = 600.0, lambda: sqlite_file._forks and not time.sleep(0.1)"
    )
    assert ["closed", "0"] == run(CLIENTS[client] + CONNECTING % patient)


def test_connect_that_does_not_end_does_not_stop_the_fork(run):
    endless = "sqlite_file._FORK_WAIT_S, may_end = 600.0, lambda: result"
    assert ["inherited", "0"] == run(CLIENTS["url"] + CONNECTING % endless)


IN_HOOK = """
import concurrent.futures.thread, logging  # their own hooks fail if they are imported during a fork
os.register_at_fork(before=lambda: print(zkcoord.SqlLock("/a", client=URL).acquire(timeout=30).release()))
fork()
fork()
"""


def test_programs_own_fork_hook_gets_its_first_lock_and_later_ones(run):
    assert ["True", "True"] == run(IN_HOOK)


BLOCKED_FENCE = """
import gc

def sell(grant):
    with contextlib.closing(sqlite3.connect(FILE, timeout=0)) as database:
        try:
            with zkcoord.hold_until_commit(grant, database):
                pass
        except sqlite3.OperationalError:
            print("blocked")

grant = zkcoord.SqlLock("/sales", client=URL, lease=5).acquire(timeout=30)
gc.disable()
with contextlib.closing(sqlite3.connect(FILE)) as other:
    other.execute("BEGIN IMMEDIATE")
    sell(grant)
zkcoord.close_connections(30)
print(fork())
"""


def test_a_blocked_fence_keeps_no_cursor_of_a_closed_connection(run):
    assert ["blocked", "closed"] == run(BLOCKED_FENCE)

"""
A Django site with another project's pool, which has two connections. It prints the result of a function below as JSON.

``python -m tests.stores.sql.django_pool_site BACKEND PORT FUNCTION ARGUMENT…``
"""

import sys

if "gevent" in sys.argv[1]:
    from gevent import monkey

    monkey.patch_all()

import importlib
import json
import os
import types
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext, suppress
from threading import Barrier

import django
import psycopg
import pymysql
from django.conf import settings
from django.db import DatabaseError, connection, transaction

from zkcoord import ConfigError, GrantLostError, SqlLock, hold_until_commit

BACKEND, PORT = sys.argv[1:3]
SIZE, PATIENCE_S = 2, 30
IS_MYSQL = "mysql" in BACKEND
URL = (
    f"mysql://root@127.0.0.1:{PORT}/shop" if IS_MYSQL else f"postgresql://postgres@127.0.0.1:{PORT}/postgres"
)
PATH = f"/orders/{'-'.join(sys.argv[1:]).replace(' ', '')}"


def set_up():
    """The name "own BACKEND" means a project's subclass of that backend."""
    engine = BACKEND.removeprefix("own ")
    if IS_MYSQL:
        pymysql.install_as_MySQLdb()
    database = {"ENGINE": engine if engine == BACKEND else "own", "HOST": "127.0.0.1", "PORT": PORT}
    database |= {"NAME": "shop", "USER": "root"} if IS_MYSQL else {"NAME": "postgres", "USER": "postgres"}
    if "gevent" in engine:
        database["OPTIONS"] = {"MAX_CONNS": SIZE, "REUSE_CONNS": SIZE}
    else:
        database["POOL_OPTIONS"] = {"POOL_SIZE": SIZE, "MAX_OVERFLOW": 0}
    settings.configure(DATABASES={"default": database})
    stock = importlib.import_module(f"{engine}.base").DatabaseWrapper
    sys.modules["own.base"] = own = types.ModuleType("own.base")
    own.DatabaseWrapper = type("DatabaseWrapper", (stock,), {"__module__": "own.base"})
    django.setup()


def outside(statement):
    """Run a statement as another process would, and return its rows."""
    if IS_MYSQL:
        other = pymysql.connect(
            host="127.0.0.1", port=int(PORT), user="root", database="shop", autocommit=True
        )
    else:
        other = psycopg.connect(URL, autocommit=True)
    with closing(other), other.cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchall()


def lock_of(client, name=""):
    """Its lease is so long that no renewal comes during a test."""
    client = URL if client == "url" else connection
    return SqlLock(f"{PATH}/order{name}", client=client, timeout=PATIENCE_S, lease=600)


def request_of(place):
    return transaction.atomic() if place == "inside" else nullcontext()


def order():
    connection.cursor().execute("INSERT INTO orders VALUES (1)")


def orders():
    return outside("SELECT count(*) FROM orders")[0][0]


def requests_fill_the_pool(client):
    """As under ATOMIC_REQUESTS, the requests have all connections before they take their locks."""
    all_inside = Barrier(SIZE)

    def request(number):
        try:
            with transaction.atomic():
                connection.cursor().execute("SELECT 1")
                all_inside.wait(PATIENCE_S)
                with hold_until_commit(lock_of(client, number), connection):
                    order()
        finally:
            connection.close()

    for _ in range(3):  # The locks must not keep a connection of the pool, either.
        with ThreadPoolExecutor(SIZE) as threads:
            list(threads.map(request, range(SIZE)))
    return orders()


def lock_is_lost_before_the_commit(client, place):
    """The lease ends on the server, and another holder takes the lock."""
    rival = SqlLock(f"{PATH}/order", client=URL, owner="rival", timeout=PATIENCE_S)
    try:
        with ExitStack() as until_end, request_of(place), hold_until_commit(lock_of(client), connection):
            order()
            outside("UPDATE zkcoord_locks SET until = 0")
            until_end.enter_context(rival)
    except GrantLostError:
        return "lost", orders()
    return "committed", orders()


def transaction_cannot_fence(obstacle, place):
    if obstacle == "rights":
        user = f"app{os.getpid()}"
        account = f"{user}@'127.0.0.1'" if IS_MYSQL else user
        outside(f"CREATE USER {account}")
        outside(f"GRANT INSERT ON orders TO {account}")
        connection.settings_dict["USER"] = user
    try:
        with request_of(place), hold_until_commit(lock_of("url"), connection):
            if obstacle == "locked tables":
                connection.cursor().execute("LOCK TABLES orders WRITE")
            if obstacle == "read-only":
                connection.cursor().execute("SET TRANSACTION READ ONLY")
            else:
                order()
            if obstacle == "failed":
                with suppress(DatabaseError):
                    connection.cursor().execute("SELECT 1 / 0")
        outcome = "none"
    except (ConfigError, DatabaseError) as error:
        outcome = f"{type(error).__name__}: {error}"
    if obstacle == "locked tables":
        connection.cursor().execute("UNLOCK TABLES")
    return outcome, orders()


def transaction_ids_after_many_fences():
    """Each open savepoint that has written has one."""
    with hold_until_commit(lock_of("url"), connection) as grant:
        for _ in range(5):
            grant.fence(connection)
            order()
        return outside("SELECT count(*) FROM pg_locks WHERE locktype = 'transactionid'")[0][0]


def lock_is_the_first_use():
    try:
        with lock_of("connection"):
            return connection.pool.maxsize
    except ConfigError as error:
        return str(error)


def pool_has_a_function_to_connect():
    calls = []

    def connect(**options):
        calls.append(options)
        return psycopg.connect(**options)

    connection.settings_dict["OPTIONS"]["connect"] = connect
    with lock_of("connection"):
        return bool(calls)


if __name__ == "__main__":
    set_up()
    outside("DROP TABLE IF EXISTS orders")
    outside("CREATE TABLE orders (id INTEGER)")
    print(json.dumps(globals()[sys.argv[3]](*sys.argv[4:])))

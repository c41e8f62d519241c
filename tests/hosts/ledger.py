"""An application that migrates its SQLite file, in WAL mode, under a lock in that file, before the server forks."""

import os
import sqlite3
import threading
import time
from contextlib import closing
from pathlib import Path

from zkcoord import SqlLock, close_connections

URL = "sqlite:///ledger.db"


def sql(statement):
    with closing(sqlite3.connect("ledger.db", timeout=40, isolation_level=None)) as database:
        database.execute(statement)


def wait_for(event):
    while not os.path.exists(event):
        time.sleep(0.02)


def close_as_if_idle():
    """The parent's connection would end some seconds later. SQLite deletes the log if it seems to be the last one."""
    os.read(from_worker, 1)
    close_connections()
    Path("parent has closed").touch()


from_worker, to_parent = os.pipe()
threading.Thread(target=close_as_if_idle, daemon=True).start()
sql("PRAGMA journal_mode = WAL")
with SqlLock("/migration", client=URL, timeout=40):
    sql("CREATE TABLE entries (author TEXT)")


def application(environ, start):
    with SqlLock("/request", client=URL, timeout=40):
        os.write(to_parent, b"connected")
        wait_for("parent has closed")
        with SqlLock("/book", client=URL, timeout=40):
            for _ in range(10):
                sql("INSERT INTO entries VALUES ('worker')")
            Path("worker holds").touch()
            wait_for("script is done")
    start("200 OK", [("Content-Length", "6")])
    return [b"booked"]

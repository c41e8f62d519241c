"""An application for each kind of server. Its locks are made at the import, which may be before the fork."""

import os
import sqlite3
import time
from pathlib import Path

from zkcoord import Coordinator, SqlLock, ZkLock

#: Longer than a request spends outside its lock, so that two workers cannot miss each other by taking turns.
INSIDE_S = 0.06

LOCKS = {
    "default": ZkLock("/default", timeout=40),
    "explicit": ZkLock("/explicit", client=Coordinator(), timeout=40),
    "sql": SqlLock("/sql", client=lambda: sqlite3.connect("locks.db", timeout=40), timeout=40),
}

if os.environ.get("LOCKS_AT_IMPORT"):
    LOCKS["default"].acquire().release()


def store(name, number):
    with Path(name).open("r+") as file:  # not emptied first: a second holder must still find a number
        file.write(f"{number:9}")


def count(name):
    """Return the next number of a lock, and the process id. Without exclusion, numbers come twice."""
    time.sleep(0.05)  # other requests are under way during a worker's first lock
    with LOCKS[name] as grant:
        number = int(Path(name).read_text())
        time.sleep(INSIDE_S)
        grant.check()
        store(name, number + 1)
    return f"{number} {os.getpid()}"


def application(environ, start):
    body = count(environ["PATH_INFO"][1:]).encode()
    start("200 OK", [("Content-Length", str(len(body)))])
    return [body]


async def asgi(scope, receive, send):
    """The default lock is held by tasks, the others by a pool's threads."""
    import asyncio

    from zkcoord import AsyncZkLock

    name = scope["path"][1:]
    if name == "default":
        async with AsyncZkLock("/default", timeout=40):
            number = int(Path(name).read_text())
            await asyncio.sleep(INSIDE_S)
            store(name, number + 1)
        body = f"{number} {os.getpid()}"
    else:
        body = await asyncio.to_thread(count, name)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body.encode()})


if broker := os.environ.get("BROKER"):
    from celery import Celery

    app = Celery(broker=broker, backend=broker)
    app.task(count, name="count")

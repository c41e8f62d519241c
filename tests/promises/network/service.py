"""
The program on an application host: ``service STORE SERVERS CLIENT...``.

It forks a process for each client and front end, so that none profits from another's connections. Each process

* serves requests, each with a new lock object on a new path;
* takes turns at the lock ``turns`` with its twin on the other host;
* holds the lock ``held``, or waits for it. Once the file ``hand-over`` exists, the twins take turns at it too.

Leases and sessions have their default length. All processes append to the file ``events.log``. They are
terminated once the file ``exit`` exists.
"""

import asyncio
import gc
import itertools
import json
import logging
import os
import signal
import sys
import threading
import time
import traceback
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path

import zkcoord
from tests.promises.network.stores import STORES

EVERY_S, TIMEOUT_S = 0.5, 2.0
TURN_S = 1.0

#: How often a holder asks its grant. A shorter overlap of two holders can go unnoticed.
CHECK_S = 0.1

LOCKS = ("held", "turns")


class Service:
    """What threads and asyncio have in common."""

    def __init__(self, name, lock_class, client):
        self.name, self._class, self._client = name, lock_class, client
        self._host = Path.cwd().name
        self._events = os.open("events.log", os.O_WRONLY | os.O_APPEND)

    def lock(self, path, **options):
        return self._class(f"/{self.name}/{path}", client=self._client, **options)

    def paths(self):
        return (f"{self._host}/{number}" for number in itertools.count())

    def log(self, kind, path, **more):
        event = {"kind": kind, "path": path, "at": time.monotonic(), **more}
        os.write(self._events, json.dumps([self.name, event]).encode() + b"\n")

    @contextmanager
    def logging_errors(self, path, expected=()):
        try:
            yield
        except expected as error:
            self.log("failed", path, error=repr(error))
        except Exception:
            self.log("crashed", path, error=traceback.format_exc())

    def holding(self, path, grant):
        """Yield while the holder should go on. Then log a span in which the grant was certainly valid."""
        since = valid_at = now = time.monotonic()
        self.log("granted", path)
        while is_valid := grant.remaining() > 0:
            valid_at = now
            if now > since + TURN_S and (path == "turns" or os.path.exists("hand-over")):
                break
            yield
            now = time.monotonic()
        self.log("released" if is_valid else "lost", path, since=since, at=valid_at, token=grant.token)


class Threads(Service):
    prefix = ""

    def run(self):
        for path in LOCKS:
            threading.Thread(target=self.contend, args=[path]).start()
        for path in self.paths():
            threading.Thread(target=self.request, args=[path]).start()
            time.sleep(EVERY_S)

    def request(self, path):
        self.log("asked", path)
        with self.logging_errors(path, zkcoord.ZkCoordError):
            with self.lock(path, timeout=TIMEOUT_S):
                at = time.monotonic()
            self.log("locked", path, at=at)

    def contend(self, path):
        with self.logging_errors(path):
            while True:
                grant = self.lock(path).acquire()
                for _ in self.holding(path, grant):
                    time.sleep(CHECK_S)
                grant.release()


class Tasks(Service):
    prefix = "Async"

    def run(self):
        asyncio.run(self.serve())

    async def serve(self):
        async with asyncio.TaskGroup() as tasks:
            for path in LOCKS:
                tasks.create_task(self.contend(path))
            for path in self.paths():
                tasks.create_task(self.request(path))
                await asyncio.sleep(EVERY_S)

    async def request(self, path):
        self.log("asked", path)
        with self.logging_errors(path, zkcoord.ZkCoordError):
            async with self.lock(path, timeout=TIMEOUT_S):
                at = time.monotonic()
            self.log("locked", path, at=at)

    async def contend(self, path):
        with self.logging_errors(path):
            while True:
                grant = await self.lock(path).acquire()
                for _ in self.holding(path, grant):
                    await asyncio.sleep(CHECK_S)
                await grant.release()


FRONTS = {"threads": Threads, "asyncio": Tasks}


def main(store_name, servers, *clients):
    store = STORES[store_name]
    # Import once for all processes.
    for client in clients:
        for module in store.clients[client].modules.split():
            import_module(module)
    locks = {front: getattr(zkcoord, service.prefix + store.lock) for front, service in FRONTS.items()}
    gc.freeze()
    children = []
    for client, front in itertools.product(clients, FRONTS):
        if (child := os.fork()) == 0:
            name = f"{client}/{front}"
            logging.basicConfig(format=f"%(asctime)s {name} %(message)s")
            FRONTS[front](name, locks[front], store.clients[client].make(servers.split(","))).run()
        children.append(child)
    while not os.path.exists("exit"):
        time.sleep(CHECK_S)
    for child in children:
        os.kill(child, signal.SIGTERM)
    for child in children:
        print(f"a service has ended: {os.waitpid(child, 0)}")


if __name__ == "__main__":
    main(*sys.argv[1:])

"""
A Celery application whose tasks do as they are told, and its worker: ``python -m tests.celery.shop BROKER WORDS``.

A run of the key K adds its id to the broker's list ``runs:K``, and then follows the next entry of ``orders:K``. The
header ``to`` names a queue. Unlike the option ``queue``, it makes no other kind of call.
"""

import os
import signal
import sys
from contextlib import contextmanager, suppress

import redis
from celery import Celery, exceptions, signals

from tests.support.subprocesses import cli, programs
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import locked
from zkcoord.celery import UniqueTask

TEMPLATE = "/shop/{key}"

#: The options of each task, beside those of `Base`.
TASKS = {
    "end": {},
    "start": {"unique_until": "start"},
    "late": {"acks_late": True, "reject_on_worker_lost": True},
    "auto": {"autoretry_for": (ValueError,), "retry_kwargs": {"countdown": 0}},
    "silent": {"ignore_result": True},
    "silent_start": {"ignore_result": True, "unique_until": "start"},
    "plain": {"unique": None},
}


class Base(UniqueTask):
    """Its hooks do not call those of their base."""

    unique, unique_ttl, unique_until = TEMPLATE, 600, "end"

    def after_return(self, *_): ...

    def on_failure(self, *_): ...


def make_app(url):
    app = Celery("shop", broker=url, backend=url, set_as_current=False)
    app.conf.task_routes = [lambda *call, **_: (call[3].get("headers") or {}).get("to")]
    app.notes = notes = redis.Redis.from_url(url)

    def work(self, key):
        name = key[0] if isinstance(key, list) else key
        notes.rpush(f"runs:{name}", self.request.id)
        match notes.blpop(f"orders:{name}", 4 * PATIENCE_S)[1].decode():
            case "fail":
                raise ValueError
            case "ignore":
                raise exceptions.Ignore
            case "reject" | "requeue" as order:
                raise exceptions.Reject(requeue=order == "requeue")
            case "retry":
                raise self.retry(countdown=0)
            case "retry later":
                raise self.retry(countdown=2)
            case "retry another":
                raise self.retry([f"{key}-other"], countdown=0)
            case "replace":
                raise self.replace(self.si(key))
            case "replace another":
                raise self.replace(self.si(f"{key}-other"))
            case "die":
                os.kill(os.getpid(), signal.SIGKILL)
            case "ask":
                return self.delay(key).is_duplicate
        return str(key)

    def make(name, function, **options):
        app.task(name=name, base=Base, bind=True, shared=False, **options)(function)

    for name, options in TASKS.items():
        make(name, work, **options)
    make("locked", locked(TEMPLATE, timeout=PATIENCE_S)(work), unique_until="start")
    return app


@contextmanager
def worker(app, store, *words, module=__name__, **variables):
    """Run a worker with two processes, whose default store is `store`."""
    url = app.conf.broker_url
    app.notes.delete("is ready")
    quiet = "--without-mingle --without-gossip --without-heartbeat --concurrency 2".split()
    command = [sys.executable, "-m", module, url, *quiet, *words]
    with programs.start(command, env=cli.environment(store, **variables), start_new_session=True) as process:
        try:
            assert wait_until(lambda: app.notes.get("is ready") or process.poll() is not None) == b"1"
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def serve(app):
    signals.worker_ready.connect(lambda **_: app.notes.set("is ready", 1), weak=False)
    app.worker_main(["--quiet", "worker", *sys.argv[2:]])


if __name__ == "__main__":
    serve(make_app(sys.argv[1]))

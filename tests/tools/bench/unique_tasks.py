"""The case for `UniqueTask`: ``delay`` beside plain Celery and two peers. One Redis is broker, backend and store."""

import gc
from contextlib import ExitStack
from functools import partial
from itertools import count

import zkcoord
from tests.support.faults.distant import Distant
from tests.tools.bench.cases import Case
from tests.tools.bench.reservations import _in_turns
from zkcoord._stores.zookeeper.coordinator import default


def _tasks(app, url):
    from celery_once import QueueOnce
    from celery_singleton import Singleton

    from zkcoord.celery import UniqueTask

    def work(key): ...

    app.conf.ONCE = {
        "backend": "celery_once.backends.Redis",
        "settings": {"url": url, "default_timeout": 600},
    }
    kinds = {
        "Celery": {},
        "celery-once": {"base": QueueOnce, "once": {"graceful": True}},
        "celery-singleton": {"base": Singleton, "lock_expiry": 600},
        "UniqueTask": {
            "base": UniqueTask,
            "unique": "/tasks/{key}",
            "unique_ttl": 600,
            "unique_until": "end",
        },
    }
    return {name: app.task(name=name, shared=False, **options)(work) for name, options in kinds.items()}


def _forget_clients():
    """Each peer keeps its first client in a global."""
    import celery_once.backends.redis
    import celery_singleton.backends

    celery_once.backends.redis.redis = celery_singleton.backends._backend = None
    default.reset()


def delay(round_trip_s, lab, subjects, size):
    """No worker runs, so the key 0 stays taken."""
    from celery import Celery

    with ExitStack() as stack:
        port = int(lab.redis.hosts.rpartition(":")[2])
        if round_trip_s:
            port = stack.enter_context(Distant(port, round_trip_s)).port
        url, keys, cycles = f"redis://127.0.0.1:{port}", map(f"{lab.path()}{{}}".format, count()), {}
        zkcoord.configure(url)
        stack.callback(_forget_clients)
        app = stack.enter_context(Celery(broker=url, backend=url, set_as_current=False))
        stack.callback(gc.collect)  # a result unsubscribes when it is freed
        for name, task in _tasks(app, url).items():
            cycles[f"{name}, new"] = lambda task=task: task.delay(next(keys))
            if name != "Celery":
                cycles[f"{name}, duplicate"] = partial(task.delay, next(keys))
        return _in_turns(cycles, size)


CASES = {
    "unique": Case("delay() of a unique Celery task", ("zkcoord",), partial(delay, 0.0), "redis-server"),
    "unique-2ms": Case(
        "the same at a round trip of 2 ms", ("zkcoord",), partial(delay, 0.002), "redis-server"
    ),
}

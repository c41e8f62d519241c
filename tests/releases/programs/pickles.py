"""An object of each public class that can be pickled: `record` makes them, `load` looks at them and uses them."""

import asyncio
import base64
import enum
import inspect
import pickle
import pkgutil
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from common import PATIENCE_S, RECIPES, outcome, recipes
from names import HANDED_OUT, describe_member, exported, is_compat, members

import zkcoord

#: Parts of running servers and processes, and base classes.
NO_VALUES = {
    "ServerEngine",
    "EmbeddedServer",
    "ZooKeeperServer",
    "Deadline",
    "Scheduler",
    "AsyncScheduler",
    "UniqueTask",
}

KINDS = ("Lock", "Semaphore", "ReadWriteLock")

#: By the name of a parameter; other required ones get the number 3.
ARGUMENTS = {
    **dict.fromkeys("why what text message check name recipe".split(), "sample"),
    **{"data": b"\x00\xff", "count": 1, "shards": 1},
    **dict.fromkeys(("children", "members", "missing"), ("a", "b")),
    **{"reason": "closed", "holds": True, "is_there": True, "kind": "exclusive"},
}
OPTIONS = {
    "timeout": PATIENCE_S,
    "label": "import",
    "id": "sample",
    "initial": 40,
    "start": 100,
    "port": 8080,
}


def _samples():
    from zkcoord.testing.history import Kind

    with recipes.LeaderElection("/pickled/led").lead(timeout=PATIENCE_S):
        leader = recipes.LeaderElection("/pickled/led").leader()
    ready = {
        "Leader": leader,
        "Member": leader.member,
        "Run": recipes.RunOnce("/pickled/ran").run(lambda grant: 7, slot="a"),
    }
    seen = set()
    for path, cls in exported().items():
        if (
            not inspect.isclass(cls)
            or cls in seen
            or is_compat(cls)
            or HANDED_OUT.fullmatch(cls.__name__)
            or cls.__name__ in NO_VALUES
        ):
            continue
        seen.add(cls)
        name = cls.__name__
        if issubclass(cls, enum.Enum):
            yield from ((f"{path} {one.name}", one) for one in cls)
            continue
        special = {
            "ZkMultiLock": lambda name=name: {
                "locks": [getattr(zkcoord, name.replace("Multi", ""))(f"/pickled/{part}") for part in "ab"]
            },
            **{f"Redis{kind}": lambda: {"client": "redis://redis.invalid"} for kind in KINDS},
            **{f"Sql{kind}": lambda: {"client": "sqlite:///pickled.db"} for kind in KINDS},
            "Prefixed": lambda: {"client": "sqlite:///pickled.db", "prefix": "shop"},
            "Rule": lambda: {"action": pkgutil.resolve_name("zkcoord.server:Action.STALL")},
            "Event": lambda path=path: {"kind": Kind.OK} if "history" in path else {},
        }.get(name.removeprefix("Async"), dict)
        sample = ready.get(name) or _make(cls, special())
        yield path, sample
        if name.endswith("ReadWriteLock"):
            yield from (
                (f"builtins:object {name}.{side}", getattr(sample, side)) for side in ("read", "write")
            )
    if hasattr(recipes, "SlotName"):
        servers = [f"redis://redis-{number}.invalid" for number in (1, 2, 3)]
        yield "zkcoord:RedisLock on a majority", zkcoord.RedisLock("/pickled/majority", client=servers)
        for name in ("RunOnce", "AsyncRunOnce", "LeaderElection", "AsyncLeaderElection"):
            sample = getattr(recipes, name)(f"/pickled/{name}", client="sqlite:///pickled.db")
            yield f"zkcoord.recipes:{name} with a URL", sample
    if hasattr(zkcoord, "Prefixed"):
        client = zkcoord.Prefixed("sqlite:///pickled.db", "shop")
        yield "zkcoord:SqlLock with a prefix", zkcoord.SqlLock("/pickled/prefixed", client=client)
    if hasattr(recipes, "RateLimit"):
        yield from _further_samples()
    yield "builtins:object DEFAULT", zkcoord.DEFAULT


def _further_samples():
    """Yield the objects and the attributes that `_make` does not reach."""
    yield "zkcoord:Lock", zkcoord.Lock("/pickled/Lock", label="import", timeout=PATIENCE_S)
    with zkcoord.SqlLock("/pickled/held", client="sqlite:///pickled.db", label="import"):
        [member] = zkcoord.SqlLock("/pickled/held", client="sqlite:///pickled.db").queue()
    for name, has_lease in (("lease", True), ("session", False)):
        client = member._client(has_lease, {"silent_s": 1.5, "timeout_s": 10.0})  # as the commands add it
        yield f"zkcoord:Member with the client of a {name}", replace(member, client=client)

    # Only a server's refusal sets these on an instance.
    refusal = zkcoord.ConfigError("sample")
    for flag in ("_is_rejection", "_follows_success"):
        if hasattr(refusal, flag):
            setattr(refusal, flag, True)
    yield "zkcoord:ConfigError from a server", refusal

    if hasattr(recipes, "Window"):  # since 2.4.0
        from zkcoord.znodes import Deadline

        yield "zkcoord.znodes:Deadline", Deadline(None)  # any other ends by the clock of one host
        also = {"tokens": recipes.Window(1000, per=60), "day": recipes.Window(7, per=timedelta(days=1))}
        for name in ("RateLimit", "AsyncRateLimit"):
            limit = getattr(recipes, name)(f"/pickled/windows/{name}", 5, per=3600, also=also)
            yield f"zkcoord.recipes:{name} with windows", limit


def _make(cls, special):
    if issubclass(cls, str):
        return cls("sample")
    if (
        issubclass(cls, Exception)
        and "__init__" not in vars(cls)
        and not issubclass(cls, zkcoord.GrantLostError)
    ):
        return cls("sample")
    text = describe_member(cls, "__init__")
    signature = inspect.signature(eval(f"lambda {text[1:-1]}: 0") if text else cls)
    arguments = {}
    for name, one in signature.parameters.items():
        if name in OPTIONS:
            arguments[name] = OPTIONS[name]
        elif one.default is one.empty and one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            arguments[name] = f"/pickled/{cls.__name__}" if name == "path" else ARGUMENTS.get(name, 3)
    given = [
        arguments.pop(name)
        for name, one in signature.parameters.items()
        if one.kind is one.POSITIONAL_ONLY and name in arguments
    ]
    return cls(*given, **arguments | special)


def record():
    """Return the pickles by ``module:Class``, which a space and more may follow."""
    found = {}
    for name, sample in _samples():
        try:
            data = pickle.dumps(sample, 4)
            pickle.loads(data)
        except TypeError, AttributeError, pickle.PicklingError:
            continue
        found[name] = base64.b64encode(data).decode()
    return found


def store_again(pickles):
    return {
        name: base64.b64encode(pickle.dumps(pickle.loads(base64.b64decode(text)))).decode()
        for name, text in pickles.items()
    }


def load(pickles):
    return {name: outcome(_load, name, text) for name, text in pickles.items()}


def _load(name, text):
    thing = pickle.loads(base64.b64decode(text))
    thing = pickle.loads(pickle.dumps(thing))  # as a worker that passes it on
    path = re.sub(r"^recipes", RECIPES, name.split()[0])  # the first release's name of the package
    assert isinstance(thing, pkgutil.resolve_name(path)), f"it has become a {type(thing)}"
    found = {"state": _state(thing)}
    kind = name.partition(":")[2]
    if hasattr(thing, "try_acquire") and not re.search("Redis|Reservation|RateLimit", kind):
        found["use"] = _enter(thing)
    elif kind.endswith("with windows"):
        found["use"] = [_result(thing.try_acquire(weight={"tokens": weight})) for weight in (600, 600, 400)]
    elif use := USES.get(kind.split()[0].removeprefix("Async")):
        found["use"] = _state(_result(use(thing)))
    return found


def _state(thing, depth=3):
    if thing is zkcoord.DEFAULT:
        return "DEFAULT"
    if thing is None or isinstance(thing, str | int | float):
        return thing
    if isinstance(thing, enum.Enum):
        return thing.name
    if isinstance(thing, bytes):
        return repr(thing)
    if isinstance(thing, datetime):
        return thing.astimezone(UTC).isoformat()
    if isinstance(thing, list | tuple):
        return [_state(one, depth) for one in thing]
    values = {name: getattr(thing, name) for name in sorted(members(type(thing))) if depth and name[0] != "_"}
    if isinstance(thing, Exception):
        values["args"] = thing.args
    return {name: _state(one, depth - 1) for name, one in values.items() if not callable(one)}


def _result(returned):
    return asyncio.run(_awaited(returned)) if inspect.isawaitable(returned) else returned


async def _awaited(result):
    return await result


def _enter(manager):
    """Return the labels in the queue of a lock while it is held; of anything else, that it could be entered."""

    async def in_task():
        async with manager:
            return [one.label for one in await manager.queue()] if hasattr(manager, "queue") else True

    if "Async" in type(manager).__name__:
        return asyncio.run(in_task())
    with manager:
        return [one.label for one in manager.queue()] if hasattr(manager, "queue") else True


def _run(job):
    async def in_task():
        async def work(grant):
            return 7

        return (await job.run(work, slot="a")).value

    return in_task() if "Async" in type(job).__name__ else job.run(lambda grant: 7, slot="a").value


def _start(limit):
    """Raise unless a call can start. The result of ``acquire`` is no stored data, and differs between releases."""
    _result(limit.acquire(timeout=PATIENCE_S))


USES = {
    **dict.fromkeys(("ConfigWatch", "Group", "WorkerId"), _enter),
    "Barrier": lambda barrier: barrier.is_shut(),
    "Counter": lambda counter: counter.add(2),
    "DoubleBarrier": lambda barrier: barrier.enter(timeout=PATIENCE_S),
    "HashRing": lambda ring: [ring.owner(key) for key in "abcdefgh"],
    "LeaderElection": lambda election: election.candidates(),
    "OrderNumbers": lambda numbers: numbers.next(),
    "Partitioner": lambda partitioner: len(partitioner.owned()),
    "RateLimit": _start,
    "Record": lambda record: record.encode(),
    "Reservation": lambda key: key.release("nobody"),
    "RunOnce": _run,
    "ServiceRegistry": lambda registry: registry.names(),
    "WorkQueue": lambda queue: queue.size(),
    **dict.fromkeys(("ZkReadWriteLock", "SqlReadWriteLock"), lambda lock: _enter(lock.write)),
}

"""
Read, write and follow znodes: the building blocks of recipes, for recipes of your own.

Each call ends by its deadline, and raises zkcoord's errors. A read sees everything that was committed before the call,
and is repeated after a lost connection. A write is not: it may have been applied, so the call raises
``ConnectionLostError`` with ``maybe_applied=True``. Both are repeated while the server refuses them for now (a full
disk, a quota, throttling). The functions for asyncio end in ``_async``.

Most programs need only `get`, `get_many`, `children`, `values`, `create`, `set`, `replace`, `delete`, `transaction` and
`follow`. The other names are for authors of recipes: `Event` to wait, `Record` to mark a path as theirs.
"""

import sys
from typing import TYPE_CHECKING, Any

from zkcoord._core.paths import check_path
from zkcoord._runtime import deadline
from zkcoord._runtime.checks import check_count, check_data, check_function, check_result
from zkcoord._runtime.checks import seconds as check_seconds
from zkcoord._runtime.exits import at_end, safe_contextmanager, safe_exit
from zkcoord._runtime.late_imports import exports
from zkcoord._runtime.mutex import Mutex
from zkcoord._runtime.picklable import Picklable
from zkcoord.znodes._values import DEFAULT_TIMEOUT_S as DEFAULT_TIMEOUT_S
from zkcoord.znodes._values import Deadline, Record, Znode
from zkcoord.znodes._values import Timeout as Timeout

if TYPE_CHECKING:
    from zkcoord.znodes._calls import (
        children,
        create,
        delete,
        get,
        get_many,
        make,
        replace,
        set,
        transaction,
        values,
    )
    from zkcoord.znodes._calls_async import (
        children_async,
        create_async,
        delete_async,
        get_async,
        get_many_async,
        make_async,
        replace_async,
        set_async,
        transaction_async,
        values_async,
    )
    from zkcoord.znodes._clean_up import delete_later, unwatch
    from zkcoord.znodes._clients import Client, check_client, has_ended
    from zkcoord.znodes._follow import Follower, follow
    from zkcoord.znodes._follow_async import AsyncFollower, follow_async
    from zkcoord.znodes._kept import Kept
    from zkcoord.znodes._kept_async import AsyncKept
    from zkcoord.znodes._upkeep import in_background
    from zkcoord.znodes._waits import Event, backoff, wait_out
    from zkcoord.znodes._waits_async import AsyncEvent, backoff_async, wait_out_async

__all__ = [
    "AsyncEvent",
    "AsyncFollower",
    "AsyncKept",
    "Client",
    "Deadline",
    "Event",
    "Follower",
    "Kept",
    "Mutex",
    "Picklable",
    "Record",
    "Znode",
    "at_end",
    "backoff",
    "backoff_async",
    "check_client",
    "check_count",
    "check_data",
    "check_function",
    "check_path",
    "check_result",
    "check_seconds",
    "children",
    "children_async",
    "create",
    "create_async",
    "delete",
    "delete_async",
    "delete_later",
    "follow",
    "follow_async",
    "get",
    "get_async",
    "get_many",
    "get_many_async",
    "has_ended",
    "in_background",
    "make",
    "make_async",
    "replace",
    "replace_async",
    "safe_contextmanager",
    "safe_exit",
    "set",
    "set_async",
    "transaction",
    "transaction_async",
    "unwatch",
    "values",
    "values_async",
    "wait_out",
    "wait_out_async",
]


_FOR_FINALIZERS = ("delete_later", "has_ended", "unwatch")


def _try_s(client: Any) -> float:
    from zkcoord.coordinator import Coordinator

    return Coordinator.of(client).try_s


deadline.try_s = _try_s

if not TYPE_CHECKING:  # with `__getattr__`, a type checker would accept misspelt names
    _load, __dir__ = exports(
        __name__,
        {
            "AsyncEvent": "zkcoord.znodes._waits_async",
            "AsyncFollower": "zkcoord.znodes._follow_async",
            "AsyncKept": "zkcoord.znodes._kept_async",
            "Client": "zkcoord.znodes._clients",
            "Event": "zkcoord.znodes._waits",
            "Follower": "zkcoord.znodes._follow",
            "Kept": "zkcoord.znodes._kept",
            "backoff": "zkcoord.znodes._waits",
            "backoff_async": "zkcoord.znodes._waits_async",
            "check_client": "zkcoord.znodes._clients",
            "children": "zkcoord.znodes._calls",
            "children_async": "zkcoord.znodes._calls_async",
            "create": "zkcoord.znodes._calls",
            "create_async": "zkcoord.znodes._calls_async",
            "delete": "zkcoord.znodes._calls",
            "delete_async": "zkcoord.znodes._calls_async",
            "delete_later": "zkcoord.znodes._clean_up",
            "follow": "zkcoord.znodes._follow",
            "follow_async": "zkcoord.znodes._follow_async",
            "get": "zkcoord.znodes._calls",
            "get_async": "zkcoord.znodes._calls_async",
            "get_many": "zkcoord.znodes._calls",
            "get_many_async": "zkcoord.znodes._calls_async",
            "has_ended": "zkcoord.znodes._clients",
            "in_background": "zkcoord.znodes._upkeep",
            "make": "zkcoord.znodes._calls",
            "make_async": "zkcoord.znodes._calls_async",
            "replace": "zkcoord.znodes._calls",
            "replace_async": "zkcoord.znodes._calls_async",
            "set": "zkcoord.znodes._calls",
            "set_async": "zkcoord.znodes._calls_async",
            "transaction": "zkcoord.znodes._calls",
            "transaction_async": "zkcoord.znodes._calls_async",
            "unwatch": "zkcoord.znodes._clean_up",
            "values": "zkcoord.znodes._calls",
            "values_async": "zkcoord.znodes._calls_async",
            "wait_out": "zkcoord.znodes._waits",
            "wait_out_async": "zkcoord.znodes._waits_async",
        },
    )

    def __getattr__(name: str) -> object:
        found = _load(name)
        # Finalizers call these, and can import nothing. A program that stays away from ZooKeeper needs none of them.
        if "zkcoord.znodes._clients" in sys.modules and name not in _FOR_FINALIZERS:
            for other in _FOR_FINALIZERS:
                _load(other)
        return found

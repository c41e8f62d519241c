"""
Read, write and follow znodes: the building blocks of recipes, for recipes of your own.

Each call ends by its deadline, and raises zkcoord's errors. A read sees everything that was committed before the call,
and is repeated after a lost connection. A write is not: it may have been applied, so the call raises
``ConnectionLostError`` with ``maybe_applied=True``. Both are repeated while the server refuses them for now (a full
disk, a quota, throttling). The functions for asyncio end in ``_async``.

Most programs need only `get`, `get_many`, `children`, `values`, `create`, `set`, `replace`, `delete`, `transaction` and
`follow`. The other names are for authors of recipes: `Event` to wait, `Record` to mark a path as theirs.
"""

from typing import TYPE_CHECKING

from zkcoord._core.paths import normalize as check_path
from zkcoord._runtime.checks import check_count, check_data, check_function, check_result
from zkcoord._runtime.checks import seconds as check_seconds
from zkcoord._runtime.exits import at_end, safe_contextmanager, safe_exit
from zkcoord._runtime.late_imports import exports
from zkcoord._runtime.mutex import Mutex
from zkcoord._runtime.picklable import Picklable
from zkcoord.znodes import _values
from zkcoord.znodes._clean_up import delete_later, unwatch
from zkcoord.znodes._values import DEFAULT_TIMEOUT_S as DEFAULT_TIMEOUT_S
from zkcoord.znodes._values import Deadline, Record, Znode, check_client, has_ended
from zkcoord.znodes._values import Timeout as Timeout

if TYPE_CHECKING:
    from zkcoord.znodes._calls import (
        Event,
        backoff,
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
        wait_out,
    )
    from zkcoord.znodes._calls_async import (
        AsyncEvent,
        backoff_async,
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
        wait_out_async,
    )
    from zkcoord.znodes._follow import Follower, follow
    from zkcoord.znodes._follow_async import AsyncFollower, follow_async
    from zkcoord.znodes._kept import Kept
    from zkcoord.znodes._kept_async import AsyncKept
    from zkcoord.znodes._upkeep import in_background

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

#: The ``client=`` of every recipe and lock.
Client = _values.Client

if not TYPE_CHECKING:  # with `__getattr__`, a type checker would accept misspelt names
    __getattr__, __dir__ = exports(
        __name__,
        {
            "AsyncEvent": "zkcoord.znodes._calls_async",
            "AsyncFollower": "zkcoord.znodes._follow_async",
            "AsyncKept": "zkcoord.znodes._kept_async",
            "Event": "zkcoord.znodes._calls",
            "Follower": "zkcoord.znodes._follow",
            "Kept": "zkcoord.znodes._kept",
            "backoff": "zkcoord.znodes._calls",
            "backoff_async": "zkcoord.znodes._calls_async",
            "children": "zkcoord.znodes._calls",
            "children_async": "zkcoord.znodes._calls_async",
            "create": "zkcoord.znodes._calls",
            "create_async": "zkcoord.znodes._calls_async",
            "delete": "zkcoord.znodes._calls",
            "delete_async": "zkcoord.znodes._calls_async",
            "follow": "zkcoord.znodes._follow",
            "follow_async": "zkcoord.znodes._follow_async",
            "get": "zkcoord.znodes._calls",
            "get_async": "zkcoord.znodes._calls_async",
            "get_many": "zkcoord.znodes._calls",
            "get_many_async": "zkcoord.znodes._calls_async",
            "in_background": "zkcoord.znodes._upkeep",
            "make": "zkcoord.znodes._calls",
            "make_async": "zkcoord.znodes._calls_async",
            "replace": "zkcoord.znodes._calls",
            "replace_async": "zkcoord.znodes._calls_async",
            "set": "zkcoord.znodes._calls",
            "set_async": "zkcoord.znodes._calls_async",
            "transaction": "zkcoord.znodes._calls",
            "transaction_async": "zkcoord.znodes._calls_async",
            "values": "zkcoord.znodes._calls",
            "values_async": "zkcoord.znodes._calls_async",
            "wait_out": "zkcoord.znodes._calls",
            "wait_out_async": "zkcoord.znodes._calls_async",
        },
    )

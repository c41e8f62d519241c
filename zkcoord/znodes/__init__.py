"""
Read, write and follow znodes: the building blocks of recipes, for recipes of your own.

Each call ends by its deadline, and raises zkcoord's errors. A read sees everything that was committed before the call,
and is repeated after a lost connection. A write is not: it may have been applied, so the call raises
``ConnectionLostError`` with ``maybe_applied=True``. Both are repeated while the server refuses them for now (a full
disk, a quota, throttling). The functions for asyncio end in ``_async``.

Most programs need only `get`, `get_many`, `children`, `values`, `create`, `set`, `replace`, `delete`, `transaction` and
`follow`. The other names are for authors of recipes: `Event` to wait, `Record` to mark a path as theirs, `Picklable`
for use in other processes, checks of arguments, and `Mutex` and `safe_exit`, which keep a ``with`` correct when Ctrl-C
arrives.
"""

import json
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, NamedTuple

from kazoo.protocol.states import ZnodeStat

from zkcoord._core.paths import normalize
from zkcoord._engine.watches import Watch, remove_later
from zkcoord._kazoo import private as kazoo_private
from zkcoord._kazoo.client import StockClient
from zkcoord._runtime import clock, process
from zkcoord._runtime.checks import check_count, check_data, check_function, check_result, check_size, seconds
from zkcoord._runtime.exits import at_end, safe_contextmanager, safe_exit
from zkcoord._runtime.late import exports
from zkcoord._runtime.mutex import Mutex
from zkcoord.coordinator import Coordinator
from zkcoord.errors import ConfigError, ForeignProcessError, QueueConflictError, ZkCoordError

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
Client = Coordinator | StockClient | None

#: Default timeout in seconds.
DEFAULT_TIMEOUT_S = 10.0

check_path = normalize
check_seconds = seconds


def check_client(client: Client) -> Client:
    """Return `client`. Raises `ConfigError` if it cannot be used as one."""
    if client is not None:
        Coordinator.of(client)
    return client


def has_ended(client: Client) -> bool:
    """Return whether `client` is closed or stopped for good, or the process exits."""
    if process.is_exiting() and threading.current_thread().daemon:
        return True  # coordinators are being closed, and a background thread must not open new ones
    try:
        return _is_over(Coordinator.of(client))
    except ConfigError:
        return True


def _is_over(coordinator: Coordinator) -> bool:
    is_stopped = coordinator.is_borrowed and kazoo_private.is_stopped(coordinator.client)
    return coordinator.is_closed or is_stopped


def unwatch(path: str, watch: Callable[[], object], *, client: Client = None) -> None:
    """
    Remove a `watch` of `children` that has not been called, here and on the server, in the background.

    Do not pass the same function to `children` for this path again: that watch might be removed, too.
    """
    path = path if path == "/" else normalize(path)
    with suppress(ConfigError, ForeignProcessError):  # the client was stopped, or is the parent's
        coordinator = Coordinator.of(client)
        coordinator.check_process()
        remove_later(coordinator.client, Watch(watch), [path])


def delete_later(path: str, data: bytes, *, client: Client = None) -> None:
    """
    Delete a znode in the background if it has these data: to clean up after an interrupted call.

    It is tried until the znode is surely gone or the session ends, also after lost connections and errors. A forked
    child does nothing: the znode is its parent's.

    Args:
        path: the znode.
        data: unique data, which another znode that is created at this path later does not have.
        client: a `Coordinator` or a started `KazooClient`; None = the default coordinator.
    """

    def work(coordinator: Coordinator) -> None:
        from zkcoord.znodes import _calls as znodes  # not at exit, when nothing can be imported

        tries = 0
        while not _is_over(coordinator):
            with suppress(ZkCoordError):  # a refusal may be temporary, too
                # This no-op transaction needs a quorum, so the read after it is not stale.
                znodes.transaction(lambda writes: writes.check("/", -1), client=coordinator)
                found = znodes.get(path, client=coordinator)
                if found is None or found.data != data:
                    return
                session = found.stat.ephemeralOwner or -1  # if that ends, another client may create this path
                if znodes.delete(path, session=session, client=coordinator):
                    return
            tries += 1
            znodes.backoff(tries)
        # If the coordinator borrowed its client, the session may live on.
        if coordinator.is_closed and coordinator.is_borrowed and not process.is_exiting():
            with suppress(ConfigError):
                work(Coordinator.of(coordinator.client))

    with suppress(ConfigError, ForeignProcessError):  # the client was stopped, so its session has ended
        coordinator = Coordinator.of(client)
        coordinator.check_process()
        if not sys.is_finalizing():  # at exit no thread can start, but the session ends
            process.start(
                threading.Thread(target=work, args=(coordinator,), name="zkcoord-delete", daemon=True)
            )


class Znode(NamedTuple):
    """
    A znode's data and stat, as they were read.

    Attributes:
        data: the bytes.
        stat: kazoo's ``ZnodeStat``: ``version``, ``czxid``, ``mzxid``, ``ephemeralOwner``, ``numChildren``, …
    """

    data: bytes
    stat: ZnodeStat


class Deadline:
    """
    A time limit for several calls together: pass it to each of them as ``timeout=``.

    Args:
        timeout: seconds from now; None = no limit.

    Raises:
        ConfigError: `timeout` is not a number of seconds.
    """

    __slots__ = ("at",)

    def __init__(self, timeout: float | None) -> None:
        self.at: float | None = None if timeout is None else clock.now() + seconds("timeout", timeout)

    @classmethod
    def of(cls, timeout: "float | Deadline | None") -> "Deadline":
        """Return the deadline for a call's ``timeout=``."""
        return timeout if isinstance(timeout, Deadline) else cls(timeout)

    @classmethod
    def for_try(cls, timeout: float | None, client: Client = None) -> "Deadline":
        """As `Deadline`, but 0 means one try, as for a lock: it leaves time for the server's answer."""
        return cls(Coordinator.of(client).try_s if timeout == 0 else timeout)

    def remaining(self) -> float | None:
        """Return the seconds left, 0 if it has passed, None if there is no limit."""
        return None if self.at is None else max(0.0, self.at - clock.now())

    def within(self, seconds: float) -> "Deadline":
        """Return a deadline `seconds` from now, or this one if that is earlier."""
        rest = self.remaining()
        return Deadline(seconds if rest is None else min(rest, seconds))

    def at_least(self, seconds: float) -> "Deadline":
        """Return a deadline `seconds` from now, or this one if that is later."""
        rest = self.remaining()
        return Deadline(None if rest is None else max(rest, seconds))

    def limited(self) -> float:
        """Return the seconds left, but from 0.1 to 10: for calls that need a positive limit."""
        return max(0.1, self.within(DEFAULT_TIMEOUT_S).remaining() or 0.0)

    @property
    def is_over(self) -> bool:
        """Whether it has passed."""
        return self.remaining() == 0.0


#: The ``timeout=`` of each function: seconds, a deadline that several calls share, or None to wait forever.
Timeout = float | Deadline | None


class Record:
    """
    Reads and writes a recipe's data in a znode: ``{"v":1,"recipe":NAME,…}``.

    Data of another recipe or library raises `QueueConflictError` and is never overwritten.

    Args:
        path: the znode.
        recipe: the recipe's name.
        version: the version of its data. Data of another version raises the same error, which says if it is newer.
        form: the required fields. Each is a type; ``[form]`` for a list of any length; or ``(form, …)`` for a list of
            exactly these items.
    """

    def __init__(self, path: str, recipe: str, version: int = 1, /, **form: Any) -> None:
        self.path = path
        self.recipe = recipe
        self._version = version
        self._form = form

    def encode(self, **fields: object) -> bytes:
        """Return the data for these fields; raise `ConfigError` if it is too large for a znode."""
        fields = {"v": self._version, "recipe": self.recipe, **fields}
        data = json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode("utf-8", "surrogatepass")
        check_size(self.path, len(data))
        return data

    def decode(self, data: bytes) -> dict[str, Any] | None:
        """
        Return the fields; None if `data` is empty, as in a directory that a lock has created.

        Raises:
            QueueConflictError: the data belongs to another recipe or library, or a required field is wrong.
        """
        if not data:
            return None
        fields = _json_of(data)
        if (fields.get("v"), fields.get("recipe")) != (self._version, self.recipe):
            what = "data of a semaphore" if "permits" in fields else "data that no recipe has written"
            if "recipe" in fields:
                what = f"data of the recipe {fields['recipe']!r:.40}, version {fields.get('v')!r:.20}"
            raise QueueConflictError(self.path, (), what, is_newer=self.is_newer(data))
        wrong = [name for name, form in self._form.items() if not _is_of_form(fields.get(name), form)]
        if wrong:
            what = f"data whose {' and '.join(wrong)} this version cannot read"
            raise QueueConflictError(self.path, (), what)
        return fields

    def is_newer(self, data: bytes) -> bool:
        """Return whether `data` is of this recipe, in a later version."""
        fields = _json_of(data)
        version = fields.get("v")
        return fields.get("recipe") == self.recipe and isinstance(version, int) and version > self._version

    def check(self, data: bytes) -> dict[str, Any] | None:
        """Return the fields as `decode`, but accept data of other libraries: for them, return None."""
        return self.decode(data) if _json_of(data).keys() & {"recipe", "permits"} else None

    def found(self, found: Znode | None) -> dict[str, Any] | None:
        """
        Return the fields of a znode; None if it does not exist or is still empty.

        Raises:
            QueueConflictError: the data belongs to another recipe or library, or there are children but no data.
        """
        fields = None if found is None else self.decode(found.data)
        if found is not None and fields is None and found.stat.numChildren:
            raise self.conflict()
        return fields

    def conflict(self, *children: str) -> QueueConflictError:
        """Return the error for a path that is used for something else, as `children` show."""
        return QueueConflictError(
            self.path, children, "" if children else "children of another recipe or lock"
        )


class Picklable:
    """
    The base class of recipes that can be passed to another process, as with `multiprocessing`.

    The other process gets a new object, made with the same arguments. So does whoever copies one.
    """

    _remake: Callable[[], Any]

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        make: Any = cls.__init__

        @wraps(make)
        def remember(self: Picklable, /, *given: Any, **named: Any) -> None:
            vars(self).setdefault(
                "_remake", partial(type(self), *given, **named)
            )  # a subclass calls this first
            make(self, *given, **named)

        cls.__init__ = remember  # type: ignore[assignment]

    def __reduce__(self) -> tuple[Any, ...]:
        return self._remake, ()


def _json_of(data: bytes) -> dict[str, Any]:
    """Return a JSON object; empty if the data is something else."""
    try:
        fields = json.loads(data)
    except (ValueError, RecursionError):
        return {}
    return fields if isinstance(fields, dict) else {}


def _is_of_form(value: object, form: Any) -> bool:
    if isinstance(form, list):
        return isinstance(value, list) and all(_is_of_form(one, form[0]) for one in value)
    if isinstance(form, tuple):
        return isinstance(value, list) and len(value) == len(form) and all(map(_is_of_form, value, form))
    return isinstance(value, form) and (form is bool or not isinstance(value, bool))


if not TYPE_CHECKING:  # with `__getattr__`, a type checker would accept misspelt names
    _homes = {"in_background": "zkcoord.znodes._upkeep"}
    for _name in __all__:
        _front = "_async" if "async" in _name.lower() else ""
        _part = "_follow" if "follow" in _name.lower() else "_kept" if "Kept" in _name else "_calls"
        if _name not in globals():
            _homes.setdefault(_name, f"zkcoord.znodes.{_part}{_front}")
    __getattr__, __dir__ = exports(__name__, _homes)

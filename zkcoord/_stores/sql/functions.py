"""
`ConnectFunction`: keeps the locks of the user's function in one database.

zkcoord calls the function for each new connection, and its variables may have changed by then. That is right for a new
password, or for the host that has taken over. It is wrong for the next tenant of a loop: a lock would get two holders.

* Locks whose functions were alike share connections. If the first has changed, one that has not connects.
* Each connection must lead to the database of the one before. After a change, that includes the search path.
* Another host counts as a failover, unless a *loop variable* has changed. That is one which had changed in a function
  by the time its scope made the next function of the same code.
* A first connection has none to compare with. It is refused if a loop variable has changed, or if a change has brought
  in the name of its database.

A change that may be a failover is followed, and logged.
"""

import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PurePath
from types import CodeType, FrameType, FunctionType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary, ref

from zkcoord._runtime import signals
from zkcoord._runtime.settings import warn_once
from zkcoord._stores.sql.session import SqlSession
from zkcoord._stores.sql.sources import connect_from_function
from zkcoord._stores.sql.variables import copy_dependencies, fingerprint
from zkcoord.errors import ConfigError

type Marks = Sequence[object]

_REMEDY = "pass a URL, or functools.partial(connect, dsn)"
_MOVED = (
    f"the function{{}} now leads to another database than before, so a lock could get two holders: {_REMEDY}"
)
_IN_LOOP = f"the function{{}} reads a variable of a loop that has gone on, so a lock could get two holders: {_REMEDY}"
_DOUBT = (
    "a variable of the function{} has changed, and its locks follow that. After a failover or with a new password,"
    f" this is right. If it names another database, a lock can get two holders: {_REMEDY}"
)


class DatabaseLocation(NamedTuple):
    """Where a connection leads. On SQLite, `database` is the file."""

    server: object
    database: str
    schemas: str


@dataclass
class _FunctionHistory:
    """What is known of the functions of one code. `loop_variables` are indexes into their marks."""

    newest: Callable[[], FunctionType | None]
    loop_variables: frozenset[int] = frozenset()


_made: WeakKeyDictionary[CodeType, _FunctionHistory] = WeakKeyDictionary()

#: The marks of each function when a lock first got it.
_first_marks: WeakKeyDictionary[FunctionType, Marks] = WeakKeyDictionary()

#: For each key of a client, the functions that had it, by their ids.
_alike: WeakValueDictionary[object, WeakValueDictionary[int, FunctionType]] = WeakValueDictionary()


class ConnectFunction:
    """
    One client's function. Needs no lock: each change is one assignment.

    Args:
        uses: its `copy_dependencies`.
        marks: the `fingerprint` of each.
    """

    def __init__(self, function: Any, uses: list[Any], marks: Marks) -> None:
        self._function = function
        self._uses = uses
        self._marks = marks
        self._place: DatabaseLocation | None = None
        self._alike = _alike.get(marks) or _alike.setdefault(marks, WeakValueDictionary())
        if type(function) is FunctionType:
            _note(function, marks)
            self._alike[id(function)] = function

    def connect(self, key: object) -> tuple[Any, Any]:
        """Return the function that has connected, and its new connection. `key` is as for `connect_from_function`."""
        own = self._function
        if changed := _changed(self._marks, _marks_of(own)):
            others = (reference() for reference in self._alike.valuerefs())
            if other := next((one for one in others if one and _marks_of(one) == self._marks), None):
                try:
                    return other, connect_from_function(other, key)
                except Exception as error:  # unless the change is a loop's, it may have missed a new password
                    signals.reraise_if_from_handler(error)
                    if changed & _loop_variables(own):
                        raise
        return own, connect_from_function(own, key)

    def check(self, function: Any, connection: Any) -> None:
        """Raise unless a new `SqlSession` or `SqliteFile` of that function may keep this client's locks."""
        before = self._place
        now = _place_of(connection)
        uses = copy_dependencies(function)
        changed = _changed(self._marks, [*map(fingerprint, uses)])
        if before is not None and (
            now.database != before.database or (changed and now.schemas != before.schemas)
        ):
            raise ConfigError(_MOVED.format(_where(function)))
        if changed and now != before:
            if changed & _loop_variables(function):
                raise ConfigError(_IN_LOOP.format(_where(function)))
            if before is None and any(_brings_in(self._uses[at], uses[at], now) for at in changed):
                raise ConfigError(_MOVED.format(_where(function)))
            warn_once("settings.doubtful", "client", _DOUBT.format(_where(function)))
        self._place = now


def _note(function: FunctionType, marks: Marks) -> None:
    """
    Learn the loop variables of a function's code, and raise if one has changed since a lock first got this function.

    A job reads its client at each run, and so does a lock after a fork.
    """
    first = _first_marks.setdefault(function, marks)
    made = _made.get(function.__code__) or _made.setdefault(
        function.__code__, _FunctionHistory(ref(function))
    )
    if first is not marks:
        if _changed(first, marks) & made.loop_variables:
            raise ConfigError(_IN_LOOP.format(_where(function)))
        return
    earlier = made.newest()
    made.newest = ref(function)
    if earlier is not None and _first_marks[earlier] != marks and _share_a_scope(earlier, function):
        made.loop_variables |= _changed(_first_marks[earlier], _marks_of(earlier))


def _share_a_scope(one: FunctionType, other: FunctionType) -> bool:
    """Return whether two functions of one code come from a module's top level, or from the same call."""
    scope = one.__code__.co_qualname.rpartition(".<locals>")[0]
    cells = zip(one.__code__.co_freevars, one.__closure__ or (), other.__closure__ or (), strict=True)
    shared = {name for name, ours, theirs in cells if ours is theirs}
    if "<locals>" not in scope:
        return not scope or bool(shared)
    # All calls of an inner function share the variables of the outer one, as the views of an app's factory do.
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_qualname != scope:
        frame = frame.f_back
    return frame is not None and bool(shared.difference(frame.f_code.co_freevars))


def _loop_variables(function: Any) -> frozenset[int]:
    made = _made.get(function.__code__) if type(function) is FunctionType else None
    return frozenset() if made is None else made.loop_variables


def _marks_of(function: Any) -> Marks:
    return tuple(map(fingerprint, copy_dependencies(function)))


def _changed(old: Marks, new: Marks) -> set[int]:
    return {at for at, (one, other) in enumerate(zip(old, new, strict=False)) if one != other}


def _brings_in(old: object, new: object, place: DatabaseLocation) -> bool:
    """Return whether a setting names a database or file that it did not name before. One that was unset names none."""
    path = PurePath(place.database)
    names = [rf"(?<!\w){re.escape(name)}(?!\w)" for name in (*path.parts[1:], path.name, path.stem) if name]
    return any(
        re.search(name, after) and not re.search(name, before)
        for before, after in _texts(old, new)
        for name in names
    )


def _texts(old: Any, new: Any) -> Iterator[tuple[str, str]]:
    """Yield the old and the new text of a setting, or of each one in a dictionary."""
    are_dicts = type(old) is type(new) is dict
    for pair in [(old[name], new[name]) for name in old if name in new] if are_dicts else [(old, new)]:
        before, after = map(fingerprint, pair)
        if before and isinstance(before, str) and isinstance(after, str):
            yield before, after


def _place_of(connection: Any) -> DatabaseLocation:
    if not isinstance(connection, SqlSession):
        return DatabaseLocation(None, connection.path, "")
    raw = connection.raw
    server = None
    with suppress(AttributeError):  # a tracer's proxy may hide them
        server = (raw.info.host, raw.info.port) if connection.is_postgres else (raw.get_host_info(), raw.port)
    return DatabaseLocation(server, connection.database, connection.schemas)


def _where(function: Any) -> str:
    code = getattr(getattr(function, "func", function), "__code__", None)
    return "" if code is None else f" at {os.path.basename(code.co_filename)}:{code.co_firstlineno}"

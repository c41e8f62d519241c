"""
`ConnectFunction`: makes sure that the user's connect function, given as ``client=``, keeps its locks in one database.

zkcoord calls the function for each new connection, and its variables may have changed by then. Following the change is
right for a new password, or for the host that has taken over in a failover. It is wrong for ``lambda: connect(dsn)`` in
a loop over tenants, once `dsn` is the next tenant's: a lock would get two holders.

A function's *dependencies* are its code and the values that it reads: arguments, closure and globals. Its
*fingerprints* are one comparable value for each dependency, and a function has *changed* if they differ from
those that it had when the lock got it. A *loop variable* is a dependency that had changed in a function by
the time its scope made the next function of the same code.

* Locks whose functions had equal fingerprints share connections. If the first function has changed, an
  unchanged one connects instead.
* Each connection must reach the database of the previous connection. After a change, that includes the search path.
* Another host counts as a failover, unless a loop variable has changed.
* A first connection has no previous one to compare with. It is refused if a loop variable has changed, or if
  a changed value names the connection's database and did not before.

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

# The fingerprints of a function's dependencies, in order.
type Marks = Sequence[object]

_REMEDY = "pass a URL, or functools.partial(connect, dsn)"
_OTHER_DATABASE_TEXT = (
    f"the function{{}} now connects to another database than before,"
    f" so a lock could get two holders: {_REMEDY}"
)
_LOOP_VARIABLE_TEXT = (
    f"the function{{}} reads a loop variable that has changed since,"
    f" so a lock could get two holders: {_REMEDY}"
)
_CHANGED_WARNING = (
    "a variable of the function{} has changed, and its locks follow that. After a failover or with a new password,"
    f" this is right. If it names another database, a lock can get two holders: {_REMEDY}"
)


class DatabaseLocation(NamedTuple):
    """The server, database and search path that a connection has reached. On SQLite, `database` is the file."""

    server: object
    database: str
    schemas: str


@dataclass
class _FunctionHistory:
    """
    What is known about the functions that share one code object.

    Attributes:
        newest: a weak reference to the last such function that a lock got.
        loop_variables: the indexes of the loop variables among the functions' dependencies.
    """

    newest: Callable[[], FunctionType | None]
    loop_variables: frozenset[int] = frozenset()


_histories: WeakKeyDictionary[CodeType, _FunctionHistory] = WeakKeyDictionary()

#: The fingerprints of each function when a lock first got it.
_first_fingerprints: WeakKeyDictionary[FunctionType, Marks] = WeakKeyDictionary()

#: For each tuple of fingerprints, the living functions that had it when a lock got them, by their ids.
_functions_by_fingerprints: WeakValueDictionary[object, WeakValueDictionary[int, FunctionType]] = (
    WeakValueDictionary()
)


class ConnectFunction:
    """
    A connect function that was passed as ``client=``. Needs no mutex: each change is one assignment.

    Args:
        dependencies: the function's dependencies now, from `copy_dependencies`.
        fingerprints: the `fingerprint` of each dependency.
    """

    def __init__(self, function: Any, dependencies: list[Any], fingerprints: Marks) -> None:
        self._function = function
        self._dependencies = dependencies
        self._fingerprints = fingerprints
        self._location: DatabaseLocation | None = None  # that of the last connection that passed `check`
        # Instances with equal fingerprints share this set of functions, from which `connect` picks an unchanged one.
        self._equal_functions = _functions_by_fingerprints.get(
            fingerprints
        ) or _functions_by_fingerprints.setdefault(fingerprints, WeakValueDictionary())
        if type(function) is FunctionType:
            _record_function(function, fingerprints)
            self._equal_functions[id(function)] = function

    def connect(self, key: object) -> tuple[Any, Any]:
        """
        Connect, and return the function that was used and its new connection. The caller passes both on to `check`.

        If this object's function has changed, it may lead to another database. So another lock's function that still
        has the original fingerprints is tried first, if there is one. If that other function fails, it may have missed
        a new password, so the changed function is used after all, unless a loop variable is among its changes.

        `key` is the prefix of the tables' names with the original fingerprints. While `key` stays the same,
        `connect_from_function` does not repeat its check that the function returns a new connection at each call.
        """
        own_function = self._function
        if changed := _changed_indexes(self._fingerprints, _fingerprints_of(own_function)):
            candidates = (reference() for reference in self._equal_functions.valuerefs())
            if unchanged_function := next(
                (
                    candidate
                    for candidate in candidates
                    if candidate and _fingerprints_of(candidate) == self._fingerprints
                ),
                None,
            ):
                try:
                    return unchanged_function, connect_from_function(unchanged_function, key)
                except Exception as error:
                    signals.reraise_if_from_handler(error)
                    if changed & _loop_variables(own_function):
                        raise
        return own_function, connect_from_function(own_function, key)

    def check(self, function: Any, connection: Any) -> None:
        """
        Raise `ConfigError` if a new connection may have reached another database than the one that has the locks.

        `connection` is a `SqlSession` or `SqliteFile`, and `function` has opened it. The first case that fits applies:

        1. Its database differs from the previous connection's, or the function has changed and its search path differs:
           refused, since the locks would be in other tables.
        2. The function is unchanged, or has reached the same location as before: accepted.
        3. Otherwise a changed function has reached another server, or this is its first connection. It is refused if a
           loop variable has changed, since the function then has the values of a later round of the loop.
        4. A first connection is also refused if a changed value newly names its database. That is the only sign of
           another database when there is no previous location.
        5. All else may be a failover or a new password: accepted, with a warning.
        """
        previous = self._location
        location = _location_of(connection)
        dependencies = copy_dependencies(function)
        changed = _changed_indexes(self._fingerprints, [*map(fingerprint, dependencies)])
        if previous is not None and (
            location.database != previous.database or (changed and location.schemas != previous.schemas)
        ):
            raise ConfigError(_OTHER_DATABASE_TEXT.format(_source_position(function)))
        if changed and location != previous:
            if changed & _loop_variables(function):
                raise ConfigError(_LOOP_VARIABLE_TEXT.format(_source_position(function)))
            if previous is None and any(
                _newly_names_database(self._dependencies[index], dependencies[index], location)
                for index in changed
            ):
                raise ConfigError(_OTHER_DATABASE_TEXT.format(_source_position(function)))
            warn_once("settings.doubtful", "client", _CHANGED_WARNING.format(_source_position(function)))
        self._location = location


def _record_function(function: FunctionType, fingerprints: Marks) -> None:
    """
    Record that a lock has got this function, and learn the loop variables of the function's code.

    A loop that makes ``lambda: connect(dsn)`` in each round changes `dsn` for its earlier functions, too. So if the
    same scope makes a function of the same code again, with other values, the dependencies that have changed in the
    earlier function are taken for loop variables.

    A function can also come here a second time, since zkcoord makes a new `ConnectFunction` for each run of scheduled
    work, and for a lock after a fork. Nothing is learned then, but this raises `ConfigError` if a loop variable has
    changed since the first time: the new `ConnectFunction` would take the changed values for the original ones.
    """
    first_fingerprints = _first_fingerprints.setdefault(function, fingerprints)
    history = _histories.get(function.__code__) or _histories.setdefault(
        function.__code__, _FunctionHistory(ref(function))
    )
    # Each call gets a new tuple. So if `setdefault` has returned another object, even an equal one, this function has
    # been here before.
    if first_fingerprints is not fingerprints:
        if _changed_indexes(first_fingerprints, fingerprints) & history.loop_variables:
            raise ConfigError(_LOOP_VARIABLE_TEXT.format(_source_position(function)))
        return
    earlier_function = history.newest()
    history.newest = ref(function)
    if (
        earlier_function is not None
        and _first_fingerprints[earlier_function] != fingerprints
        and _share_a_scope(earlier_function, function)
    ):
        history.loop_variables |= _changed_indexes(
            _first_fingerprints[earlier_function], _fingerprints_of(earlier_function)
        )


def _share_a_scope(function: FunctionType, other: FunctionType) -> bool:
    """Return whether two functions of one code come from a module's top level, or from the same call."""
    # The qualified name of the function that has defined the two; empty at a module's top level.
    scope = function.__code__.co_qualname.rpartition(".<locals>")[0]
    cells = zip(
        function.__code__.co_freevars, function.__closure__ or (), other.__closure__ or (), strict=True
    )
    # Each call has its own cells for its variables. So a cell that both closures have comes from one call.
    shared = {name for name, ours, theirs in cells if ours is theirs}
    if "<locals>" not in scope:
        return not scope or bool(shared)
    # Here the scope is itself an inner function. All its calls share the variables of the outer one, as the views of an
    # app's factory do. So find its running frame, and count only the cells that it has not inherited.
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_qualname != scope:
        frame = frame.f_back
    return frame is not None and bool(shared.difference(frame.f_code.co_freevars))


def _loop_variables(function: Any) -> frozenset[int]:
    """Return the indexes of the function's dependencies that are known to be loop variables."""
    history = _histories.get(function.__code__) if type(function) is FunctionType else None
    return frozenset() if history is None else history.loop_variables


def _fingerprints_of(function: Any) -> Marks:
    """Return the fingerprints that the function's dependencies have now."""
    return tuple(map(fingerprint, copy_dependencies(function)))


def _changed_indexes(old: Marks, new: Marks) -> set[int]:
    """Return the indexes at which two sequences of fingerprints differ."""
    return {
        index
        for index, (old_fingerprint, new_fingerprint) in enumerate(zip(old, new, strict=False))
        if old_fingerprint != new_fingerprint
    }


def _newly_names_database(old: object, new: object, location: DatabaseLocation) -> bool:
    """
    Return whether a setting's new value names the location's database or file, and its old value did not.

    For a file, the name of one of its directories counts, too. A setting that was unset or empty does not count.
    """
    path = PurePath(location.database)
    patterns = [
        rf"(?<!\w){re.escape(name)}(?!\w)" for name in (*path.parts[1:], path.name, path.stem) if name
    ]
    return any(
        re.search(name, new_text) and not re.search(name, old_text)
        for old_text, new_text in _text_pairs(old, new)
        for name in patterns
    )


def _text_pairs(old: Any, new: Any) -> Iterator[tuple[str, str]]:
    """Yield the old and the new text of a setting, or of each item of a dictionary, unless the old text is empty."""
    are_dicts = type(old) is type(new) is dict
    for pair in [(old[name], new[name]) for name in old if name in new] if are_dicts else [(old, new)]:
        # The fingerprint of a string, integer or path is its text. That of most other objects is their id.
        old_text, new_text = map(fingerprint, pair)
        if old_text and isinstance(old_text, str) and isinstance(new_text, str):
            yield old_text, new_text


def _location_of(connection: Any) -> DatabaseLocation:
    """Return the location of a `SqlSession` or `SqliteFile`. Its server is None if that is unknown."""
    if not isinstance(connection, SqlSession):
        return DatabaseLocation(None, connection.path, "")
    raw = connection.raw
    server = None
    with suppress(AttributeError):  # a tracer's proxy may hide them
        server = (raw.info.host, raw.info.port) if connection.is_postgres else (raw.get_host_info(), raw.port)
    return DatabaseLocation(server, connection.database, connection.schemas)


def _source_position(function: Any) -> str:
    """Return " at FILE:LINE" for a message about the function; empty if it has no Python code."""
    # A `functools.partial` has its function in `func`.
    code = getattr(getattr(function, "func", function), "__code__", None)
    return "" if code is None else f" at {os.path.basename(code.co_filename)}:{code.co_firstlineno}"

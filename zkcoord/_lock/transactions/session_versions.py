"""
Keeps SQLAlchemy's version counters working for objects that a lock has expired. SQLAlchemy is never imported here.

A flush would load an expired version, and so always find it current. So it is compared with the former one first.

The flush must not fail, because the read may be yet to come: in ``row.note = "x"; row.total += 1``, reading the
total flushes the note. Such a conflict is noted, and fails the commit unless the row has been read by then.

This check applies without ``refresh=``. It raises ``StaleDataError`` even if the written value is fresh, and ``get``
does not always count as a read.

The check also misses some stale values. It skips SQL expressions, and ends with the program's own bulk update of the
versions, or with any load of the row, even after the assignment. Using its key, a lazy load, a cascade, a flush
listener and the flush of a child all load it.
"""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

#: Finds an update or an upsert, but not a SELECT that locks rows.
_UPDATE = re.compile(r"(?<!for )(?<!no key )\bupdate\b")


def version_name(mapper: Any) -> str | None:
    """Return the name of the attribute that counts versions; None if there is none."""
    if mapper.version_id_col is None:
        return None
    return str(mapper.get_property_by_column(mapper.version_id_col).key)


def _may_write_stale_values(instance: object) -> bool:
    """Whether a row has changes other than SQL expressions, which the database computes from the current values."""
    # Not `Session.is_modified`: for a class with a composite, it loads the row.
    sqlalchemy = sys.modules["sqlalchemy"]
    state = sqlalchemy.inspect(instance)
    references = (one for one in state.mapper.relationships if not one.uselist)
    return any(
        state.attrs[one.key].history.has_changes()
        and not isinstance(state.dict.get(one.key), (sqlalchemy.ClauseElement, sqlalchemy.ColumnOperators))
        for one in (*state.mapper.column_attrs, *references)
    )


def _used_by_flush(mapper: Any) -> set[str]:
    """Return the attributes that a flush would load, or for a composite, take to be None."""
    parts = {part.key for one in mapper.composites for part in one.props}
    columns = (*mapper.primary_key, mapper.version_id_col)
    return parts | {mapper.get_property_by_column(column).key for column in columns}


class SeenVersions:
    """The versions that the program had seen when the locks of one transaction expired them."""

    def __init__(self) -> None:
        self._seen: dict[Any, dict[Any, object]] = {}  # by mapper and state
        self._written: set[Any] = set()  # a rollback to a savepoint can take their versions back
        self._connections: set[Any] = set()
        #: Unread rows that were written over another's change; True if a savepoint can take that back.
        self._conflicts: dict[Any, bool] = {}
        #: Their objects. One that was collected and then read again would have another state.
        self._alive: dict[Any, object] = {}
        #: Those that a flush is writing, with their unread columns.
        self._flushing: list[tuple[Any, set[str]]] = []
        #: The rows loaded in `unseen`, and whether each was expired as a whole before; None outside of it.
        self._loaded_unseen: dict[Any, bool] | None = None

    def __bool__(self) -> bool:
        return bool(self._seen)

    def remember(self, session: Any, state: Any, expired: dict[str, Any]) -> None:
        """Note the version among the values that an object has just lost."""
        mapper = state.mapper
        if (name := version_name(mapper)) and name in expired and state not in self._written:
            if mapper not in self._seen:
                self._watch(session.connection(bind_arguments={"mapper": mapper}))
            self._seen.setdefault(mapper, {})[state] = expired[name]

    def forget(self, state: Any) -> None:
        if self._loaded_unseen is None:
            self._seen.get(state.mapper, {}).pop(state, None)
            self._conflicts.pop(state, None)
        elif state in self._seen.get(state.mapper, {}) or state in self._conflicts:
            self._loaded_unseen.setdefault(state, state.expired)

    @contextmanager
    def unseen(self, session: Any) -> Iterator[None]:
        """Keep checking the rows that zkcoord itself loads in this block: the program has not read them."""
        outer, loaded = self._loaded_unseen, dict[Any, bool]()
        self._loaded_unseen = loaded
        try:
            yield
        finally:
            self._loaded_unseen = outer
            for state, was_expired in loaded.items():
                if names := state.unmodified.intersection(state.dict, state.mapper.column_attrs.keys()):
                    session.expire(state.object, names)
                    state.expired = was_expired  # decides whether `get` reads it

    def before_flush(self, session: Any) -> None:
        if not self._seen:
            return
        deleted = session.deleted
        for instance in (*session.dirty, *deleted):
            state = sys.modules["sqlalchemy"].inspect(instance)
            versions, name = self._seen.get(state.mapper, {}), version_name(state.mapper)
            if name is None:
                continue
            unread = state.expired_attributes.intersection(state.unloaded, state.mapper.column_attrs.keys())
            if state in self._conflicts:
                is_nested = self._conflicts[state]
                getattr(instance, name)  # else the flush would load it, which looks like a read
                self._note_conflict(session, state, unread, is_nested=is_nested)
            elif instance in deleted or _may_write_stale_values(instance):
                self._written.add(state)
                seen = versions.pop(state, None)
                if seen is None or name in state.dict:
                    continue
                if instance in deleted:
                    sys.modules["sqlalchemy.orm"].attributes.set_committed_value(instance, name, seen)
                elif getattr(instance, name) != seen:
                    self._note_conflict(session, state, unread, is_nested=session.in_nested_transaction())

    def _note_conflict(self, session: Any, state: Any, unread: set[str], *, is_nested: bool) -> None:
        self._conflicts[state], self._alive[state] = is_nested, state.object
        self._flushing.append((state, unread))
        if names := unread - _used_by_flush(state.mapper):
            session.expire(state.object, names)  # so that a read by a listener of the flush can be seen

    def after_flush(self, session: Any) -> None:
        """Expire what the flush has loaded of rows in conflict, so that the program's own read can be seen."""
        while self._flushing:
            state, unread = self._flushing.pop()
            if state in self._conflicts and state.persistent and (names := unread & state.unmodified):
                session.expire(state.object, names)

    def after_rollback(self) -> None:
        self._conflicts = {state: False for state, is_nested in self._conflicts.items() if not is_nested}

    def before_commit(self) -> None:
        """Call this after the commit's flush. Raises SQLAlchemy's ``StaleDataError``."""
        for state in self._conflicts:
            raise sys.modules["sqlalchemy.orm"].exc.StaleDataError(
                f"{state.class_.__name__} {state.identity} was changed by another transaction, and this one has written"
                " it without reading it again: roll back. If the lock guards the row, name it in refresh=[…]"
            )

    def _watch(self, connection: Any) -> None:
        # Not `do_orm_execute`: in SQLAlchemy 2.0, any such listener breaks `yield_per` with `selectinload`.
        if connection not in self._connections:
            sys.modules["sqlalchemy"].event.listen(
                connection, "after_cursor_execute", self._after_statement, named=True
            )
            self._connections.add(connection)

    def _after_statement(self, statement: str, context: Any, **_: object) -> None:
        """Forget the versions that a bulk update may have raised: the program's own change is no conflict."""
        is_flush = context is not None and context.execution_options.get("compiled_cache") is not None
        if is_flush or not _UPDATE.search(sql := statement.lower()):
            return
        words = set(re.findall(r"\w+", sql))
        for mapper, versions in self._seen.items():
            may_count = mapper.version_id_generator is False or mapper.version_id_col.name.lower() in sql
            if may_count and any(table.name.lower() in words for table in mapper.tables):
                versions.clear()

    def close(self) -> None:
        """Call this when the transaction has ended."""
        remove = sys.modules["sqlalchemy"].event.remove
        for connection in self._connections:
            remove(connection, "after_cursor_execute", self._after_statement)

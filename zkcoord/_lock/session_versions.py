"""
Keeps SQLAlchemy's version counters working for objects that a lock has expired. SQLAlchemy is never imported here.

A flush would load an expired version, and so always find it current. A row that the program has not read again gets
its former version back instead.
"""

import re
import sys
from typing import Any

#: Finds an update or an upsert, but not a SELECT that locks rows.
_UPDATE = re.compile(r"(?<!for )(?<!no key )\bupdate\b")


def version_name(mapper: Any) -> str | None:
    """Return the name of the attribute that counts versions; None if there is none."""
    if mapper.version_id_col is None:
        return None
    return str(mapper.get_property_by_column(mapper.version_id_col).key)


def _has_changed_row(instance: object) -> bool:
    # Not `Session.is_modified`: for a class with a composite, it loads the row.
    state = sys.modules["sqlalchemy"].inspect(instance)
    references = (one for one in state.mapper.relationships if not one.uselist)
    return any(
        state.attrs[one.key].history.has_changes() for one in (*state.mapper.column_attrs, *references)
    )


class SeenVersions:
    """The versions that the program had seen when the locks of one transaction expired them."""

    def __init__(self) -> None:
        self._seen: dict[Any, dict[Any, object]] = {}  # by mapper and state
        self._written: set[Any] = set()  # a rollback to a savepoint can take their versions back
        self._connections: set[Any] = set()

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
        self._seen.get(state.mapper, {}).pop(state, None)

    def before_flush(self, session: Any) -> None:
        if not self._seen:
            return
        for instance in (*filter(_has_changed_row, session.dirty), *session.deleted):
            state = sys.modules["sqlalchemy"].inspect(instance)
            versions, name = self._seen.get(state.mapper, {}), version_name(state.mapper)
            if state in versions and name not in state.dict:
                sys.modules["sqlalchemy.orm"].attributes.set_committed_value(instance, name, versions[state])
            self._written.add(state)
            self.forget(state)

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

"""
Has a session of SQLAlchemy, which is never imported here, read its objects again after a lock was acquired.

Objects are expired, not loaded: on MySQL, a read would fix the transaction's snapshot before a second lock. Nothing is
flushed either: objects may be incomplete, or in a flush already.

A named object is loaded at once, without the options of its first query, in an async session or if it has a loaded
``lazy="raise"`` relationship. ``get`` may miss that its row was deleted, except with ``populate_existing=True``, which
overwrites unflushed changes if autoflush is off.

With ``expire_on_commit=False``, the commit loads unread objects. They stay expired if the session closes without a
commit, or on PostgreSQL after an SQL error that was caught without a savepoint.

Without ``refresh=``, all objects are expired, which has these limits:

- Each lock takes time for every object. With ``expire_on_commit=False``, the commit also loads the unread ones, one by
  one if ``with_loader_criteria`` or ``with_expression`` affects them.
- Collections and mutable values, such as JSON, are replaced. Changes through an older reference, in-place edits without
  ``flag_modified``, and a collection's filter, as from ``contains_eager`` or ``.and_()``, are lost. zkcoord logs
  ``commit.expired_collections`` once.
- ``get`` may return a deleted row if the session has unflushed changes or ``expire_on_commit=False``.
- A ``lazy="raise"`` or ``lazy="noload"`` relationship may keep its old value; see `_Fallback`.
"""

import sys
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any

from zkcoord._lock.transactions.session_versions import SeenVersions, version_name
from zkcoord.errors import ConfigError

#: The values of ``lazy=`` with which a relationship does not load when it is read.
_NOT_LAZY = ("raise", "raise_on_sql", "noload", None)

#: Those with which it is a query, and has no value to expire or to load.
_QUERIES = ("dynamic", "write_only")

#: The most keys in one SELECT. As in SQLAlchemy's ``selectinload``, it is below the limits of all databases.
_BATCH = 500


def states_of(session: Any, objects: Iterable[object]) -> list[Any]:
    """Return the states of those objects of ``refresh=`` that have a row. Raises `ConfigError` for foreign ones."""
    if not isinstance(objects, Iterable):
        raise ConfigError(f"refresh must be a list, as in refresh=[account], not {type(objects).__name__}")
    states = []
    for one in objects:
        state = sys.modules["sqlalchemy"].inspect(one, raiseerr=False)
        if not isinstance(state, sys.modules["sqlalchemy.orm"].InstanceState) or state.session is not session:
            raise ConfigError(
                f"refresh= takes objects of this session, and this {type(one).__name__} is not in it: load or add it"
                " first"
            )
        if state.persistent:
            states.append(state)
    return states


class Rows:
    """What the locks of one transaction have expired."""

    def __init__(self) -> None:
        self.versions = SeenVersions()
        #: Without ``expire_on_commit``, the former values of the expired attributes, by the state of their object.
        self._expired: dict[Any, dict[str, Any]] = {}

    def expire_named(self, session: Any, states: list[Any]) -> None:
        """
        Expire the attributes of some objects. Load them at once where reading an attribute cannot do that.

        If an object were expired as a whole, a child that leaves it would not find it, and cascades would go wrong.
        """
        at_once = {}
        for state in states:
            values = _unchanged(state, _names_to_expire(state.mapper))
            not_lazy = _fallbacks(state, values, self.versions)
            self.versions.forget(state)
            self._expire(session, state, values)
            if not_lazy or _is_async(session):
                at_once[state] = {*values, *not_lazy}
        with session.no_autoflush:
            _load_together(session, at_once)

    def expire_all(self, session: Any) -> bool:
        """Expire all objects. Return whether that cuts off a value that the program can change in place."""
        objects = session.identity_map.values()  # keeps them alive while their parents are expired
        states = map(sys.modules["sqlalchemy.orm"].attributes.instance_state, objects)
        names_of = cache(_names_to_expire)  # a batch job comes here for each object at each lock
        loaded = [
            (state, _unchanged(state, names_of(state.mapper)))
            for state in states
            if state.callables or not names_of(state.mapper).isdisjoint(state.dict)
        ]
        fallbacks = [(state, _fallbacks(state, values, self.versions)) for state, values in loaded]
        for state, values in loaded:
            self.versions.remember(session, state, values)
        if session.expire_on_commit and not session.dirty:
            session.expire_all()  # Only after this does `get` notice a deleted row.
        else:
            for state, values in loaded:
                self._expire(session, state, values)
            _let_get_read_versions(session, [state for state, _ in loaded])
        for state, loaders in fallbacks:
            if loaders:
                state.callables = _Loaders(state.callables, **loaders)
        return any(_is_mutable(state, *item) for state, values in loaded for item in values.items())

    def _expire(self, session: Any, state: Any, values: dict[str, Any]) -> None:
        # Without names, `expire` would drop the changes.
        if values and (instance := state.object) is not None:
            session.expire(instance, list(values))
            if not session.expire_on_commit:
                self._expired.setdefault(state, {}).update(values)

    def load_unread(self, session: Any, *, can_batch: bool) -> None:
        """
        Load what is still expired: without ``expire_on_commit``, programs read objects after their session's end.

        The former values will not do, since any statement of the transaction may have changed the row.
        """
        expired, self._expired = self._expired, {}
        objects = {state: one for state in expired if (one := state.object) is not None and one in session}
        unread = {state: names for state in objects if (names := expired[state].keys() - state.dict.keys())}
        if can_batch:
            _load_together(session, unread)
        for state, names in unread.items():
            if rest := [name for name in names if _is_in_doubt(state, name, expired[state][name])]:
                with suppress(sys.modules["sqlalchemy"].exc.InvalidRequestError):  # the row was deleted
                    session.refresh(objects[state], rest)


def _let_get_read_versions(session: Any, states: list[Any]) -> None:
    """Expire unchanged versioned objects as a whole. Otherwise ``get`` would return them without reading them again."""
    versioned = [state for state in states if version_name(state.mapper) and not state.modified]
    if not versioned:
        return
    for state in map(sys.modules["sqlalchemy"].inspect, (*session.new, *session.dirty, *session.deleted)):
        if any(state.attrs[one.key].history.has_changes() for one in state.mapper.relationships):
            return  # An object would forget its new parent, and be deleted as an orphan.
    for state in versioned:
        if not _without_fallbacks(state.callables):  # else it would forget options such as `lazyload`
            session.expire(state.object)


def _is_async(session: Any) -> bool:
    extension = sys.modules.get("sqlalchemy.ext.asyncio")
    return extension is not None and extension.async_session(session) is not None


def _names_to_expire(mapper: Any) -> set[str]:
    relationships = (one.key for one in mapper.relationships if one.lazy not in _QUERIES)
    return {*mapper.column_attrs.keys(), *relationships}


def _unchanged(state: Any, names: set[str]) -> dict[str, Any]:
    """Return the values of those attributes that are loaded, and have no changes."""
    names = names.intersection(state.dict)
    if state.modified:
        version = version_name(state.mapper)  # the changes belong to the old version
        names = {name for name in names if name != version and not state.attrs[name].history.has_changes()}
    return {name: _value(state, name) for name in names}


def _value(state: Any, name: str) -> Any:
    """Return a loaded attribute; any kind of collection as a list of its members."""
    relationships = state.mapper.relationships
    if name in relationships and relationships[name].uselist:
        return list(state.attrs[name].history.unchanged)
    return state.dict[name]


def _is_mutable(state: Any, name: str, value: object) -> bool:
    if name in state.mapper.relationships:
        return bool(state.mapper.relationships[name].uselist)
    is_pickled = isinstance(state.mapper.columns[name].type, sys.modules["sqlalchemy"].PickleType)
    is_tracked = hasattr(type(value), "changed")  # sqlalchemy.ext.mutable
    return is_pickled or is_tracked or not isinstance(value, Hashable)


def _is_in_doubt(state: Any, name: str, former: Any) -> bool:
    """Whether a batch has missed an attribute, or perhaps its ``with_loader_criteria`` or ``with_expression``."""
    if name not in state.dict:
        return True
    now, relationship = _value(state, name), state.mapper.relationships.get(name)
    if relationship is None:
        is_computed = not isinstance(state.mapper.columns[name], sys.modules["sqlalchemy"].Column)
        return is_computed and (now == former) is not True
    return set(map(id, now)) != set(map(id, former)) if relationship.uselist else now is not former


def _load_together(session: Any, wanted: dict[Any, set[str]]) -> None:
    """Load expired attributes with one query for many objects. It overwrites nothing that is loaded."""
    sqlalchemy, orm = sys.modules["sqlalchemy"], sys.modules["sqlalchemy.orm"]
    groups = defaultdict(list)
    for state, names in wanted.items():
        groups[state.mapper, frozenset(names)].append(state.identity)
    for (mapper, common), keys in groups.items():
        options = [
            (orm.selectinload if name in mapper.relationships else orm.undefer)(getattr(mapper.class_, name))
            for name in common
        ]
        for start in range(0, len(keys), _BATCH):
            query = sqlalchemy.select(mapper).where(_has_key_in(mapper, keys[start : start + _BATCH]))
            session.execute(query.options(*options)).unique(id).all()


def _has_key_in(mapper: Any, keys: Collection[tuple[object, ...]]) -> Any:
    if len(mapper.primary_key) == 1:
        return mapper.primary_key[0].in_([value for (value,) in keys])
    return sys.modules["sqlalchemy"].tuple_(*mapper.primary_key).in_(keys)


@dataclass
class _Fallback:
    """
    An object's loader for a relationship that refuses to load: it loads it anyway.

    It gives the former value where nothing can be loaded: without a sync session or a row, and for ``noload``.
    Sparing the relationship would lose updates, because a later query with ``selectinload`` skips what is loaded.
    """

    name: str
    value: object
    versions: SeenVersions

    def __call__(self, state: Any, passive: Any) -> object:
        orm = sys.modules["sqlalchemy.orm"]
        del state.callables[self.name]
        try:
            orm.attributes.get_history(state.object, self.name, passive)  # A cascade, for one, may load it.
        except sys.modules["sqlalchemy"].exc.InvalidRequestError:
            members = self.value if isinstance(self.value, list) else [self.value]
            if any(one is not None and orm.object_session(one) is not state.session for one in members):
                raise  # As after a merge: this session would not save changes to them.
            if state.session is not None and not _is_async(state.session):
                # The program expects no query here.
                with (
                    state.session.no_autoflush,
                    self.versions.unseen(state.session),
                    suppress(orm.exc.ObjectDeletedError),
                ):
                    orm.attributes.get_history(state.object, self.name, passive | orm.PassiveFlag.NO_RAISE)
                if passive & orm.PassiveFlag.SQL_OK:
                    state.expired = False  # as after any read; else a child that leaves it would not find it
        if self.name in state.dict:
            return orm.LoaderCallableStatus.ATTR_WAS_SET
        if passive & orm.PassiveFlag.SQL_OK:
            return self.value
        state.callables[self.name] = self
        return orm.LoaderCallableStatus.PASSIVE_NO_RESULT


class _Loaders(dict[str, Any]):
    """An object's loaders. Its pickle leaves ours out, so it opens with any version of zkcoord, or none."""

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (_without_fallbacks(self),)


def _without_fallbacks(loaders: Any) -> dict[str, Any]:
    return {name: one for name, one in dict(loaders).items() if not isinstance(one, _Fallback)}


def _fallbacks(state: Any, values: dict[str, Any], versions: SeenVersions) -> dict[str, _Fallback]:
    """Return the loaders that an object needs once `values` are expired, with those of an earlier lock."""
    former = {name: one.value for name, one in dict(state.callables).items() if isinstance(one, _Fallback)}
    for one in state.mapper.relationships:
        if one.lazy in _NOT_LAZY and one.key in values:
            former[one.key] = values[one.key]
    return {name: _Fallback(name, value, versions) for name, value in former.items()}

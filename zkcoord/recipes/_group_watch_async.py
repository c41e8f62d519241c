"""
Follows the members of a group on Redis or SQL. These stores have no watches, so it polls.

A *member* is a process that has joined the group. On ZooKeeper, the base class, a *config watch*, follows the children
of the group's znode, and calls a callback after each change. The subclass here replaces the methods that depend on
ZooKeeper, and only the base class calls them. It passes each state from `_states_of` to `_read`.
"""

from collections.abc import Callable
from typing import Any

from zkcoord import ZkCoordError, quote
from zkcoord._lock.store_async import AsyncChangeFeed, AsyncGroupStore
from zkcoord._runtime import process
from zkcoord.recipes.config_watch_async import AsyncConfigWatch, Config


class AsyncGroupWatch(AsyncConfigWatch):
    """
    The watch that ``AsyncGroup.follow`` returns on Redis and SQL.

    `Config.value` has the members' data by quoted id, as on ZooKeeper. `Config.mzxid` is the *token* of the newest
    change of a present member: a number that is larger for later changes.
    """

    def __init__(self, store: AsyncGroupStore, on_change: Callable[[Config], object] | None) -> None:
        # `persistent_entry` is the caller's own entry in the group. Here it only supplies a path and a timeout
        # error.
        super().__init__(store.persistent_entry.path, on_change)
        self._store = store

    def _source(self) -> AsyncGroupStore:
        """Return the store from which the members are read."""
        return self._store

    def _states_of(self, source: Any) -> AsyncChangeFeed:
        """Return a feed that polls the store, and yields the group's members by id."""
        return self._store.poll_members()

    def _request_timeout_s(self) -> float:
        """Return the seconds that a call with ``timeout=0`` waits for the first state."""
        return self._store.request_timeout_s

    def _error_for(self, error: ZkCoordError | None) -> ZkCoordError:
        """Return the error to raise after a timeout: `error`, or if that is None, the store's own timeout error."""
        return error or self._store.persistent_entry._timeout_error()

    def _has_source_ended(self, source: Any) -> bool:
        """Return whether no more states will arrive, which here means that the process is exiting."""
        return process.is_exiting()

    def _was_never_admitted(self, problem: ZkCoordError) -> bool:
        """Return whether `problem` says that the store refuses a client that has never worked."""
        return problem._is_rejection and not problem._follows_success

    def _read(self, state: dict[str, tuple[str, int, int]]) -> tuple[Config, object]:
        """
        Return the `Config` of a polled state, and the state itself, by which the base class detects a change.

        For each member's id, `state` has the member's data, its token, and the token of its last change.
        """
        # The base class keeps the last result of this method in `_config` and `_fingerprint`.
        if self._config is not None and state == self._fingerprint:
            return self._config, state
        newest_token = max((change_token for _, _, change_token in state.values()), default=0)
        # True is `is_there`: the group counts as existing even without members.
        return Config({quote(id): data for id, (data, _, _) in state.items()}, True, newest_token), state

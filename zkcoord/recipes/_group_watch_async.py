"""The watch of a group on a store without watches."""

from collections.abc import Callable
from typing import Any

from zkcoord import ZkCoordError, quote
from zkcoord._lock.store_async import AsyncChangeFeed, AsyncGroupStore
from zkcoord._runtime import process
from zkcoord.recipes.config_watch_async import AsyncConfigWatch, Config


class AsyncGroupWatch(AsyncConfigWatch):
    """The members' data by quoted id, as on ZooKeeper. `Config.mzxid` is the token of the newest change."""

    def __init__(self, store: AsyncGroupStore, on_change: Callable[[Config], object] | None) -> None:
        super().__init__(store.persistent_entry.path, on_change)
        self._store = store

    def _source(self) -> AsyncGroupStore:
        return self._store

    def _states_of(self, source: Any) -> AsyncChangeFeed:
        return self._store.poll_members()

    def _try_s(self) -> float:
        return self._store.request_timeout_s

    def _error_for(self, error: ZkCoordError | None) -> ZkCoordError:
        return error or self._store.persistent_entry._timeout_error()

    def _is_over(self, source: Any) -> bool:
        return process.is_exiting()

    def _read(self, state: dict[str, tuple[str, int, int]]) -> tuple[Config, object]:
        if self._config is not None and state == self._seen:
            return self._config, state
        newest = max((changed for _, _, changed in state.values()), default=0)
        return Config({quote(id): data for id, (data, _, _) in state.items()}, True, newest), state

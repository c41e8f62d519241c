"""`StripedLock`, on the locks of `stripe`. It records the number of stripes, which the first release insists on."""

from datetime import timedelta
from typing import Any

from zkcoord import AsyncZkLock, ZkLock, znodes
from zkcoord._moved import deprecated
from zkcoord._runtime.checks import seconds as check_seconds
from zkcoord.recipes.errors import CountMismatchError
from zkcoord.recipes.optimistic import update, update_async
from zkcoord.recipes.stripes import stripe
from zkcoord.znodes import Client, Record


class _Striped:
    def __init__(
        self, path: str, stripes: int, *, client: Client = None, timeout: float | timedelta | None = None
    ) -> None:
        deprecated("StripedLock", "ZkLock(stripe(path, key, stripes))")
        stripe(path, "", stripes)  # checks both
        self.path: str = znodes.check_path(path)
        self.stripes: int = stripes
        self._client = znodes.check_client(client)
        self._timeout = None if timeout is None else check_seconds("timeout", timeout)
        self._is_agreed = False

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path} of {self.stripes}>"

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({name: state[name] for name in state.keys() - {"_record", "_znodes"}})

    def stripe(self, key: str) -> int:
        """Return the number of a key's stripe, from 0. No I/O."""
        return int(stripe(self.path, key, self.stripes).rpartition("/")[2])

    def _check_children(self, names: list[str]) -> None:
        """Refuse a path that is used for something else. Stripes without a record come from `stripe`."""
        others = [name for name in names if not (len(name) == 5 and name.isdigit())]
        if others:
            raise Record(self.path, "striped-lock").conflict(*others)

    def _agree(self, data: bytes | None) -> bytes | None:
        """Return the record if it has to be written."""
        record = Record(self.path, "striped-lock", stripes=int)
        fields = record.decode(data or b"")
        if fields is None:
            return record.encode(stripes=self.stripes)
        if fields["stripes"] != self.stripes:
            raise CountMismatchError(self.path, self.stripes, fields["stripes"], "stripes")
        return None


class StripedLock(_Striped):
    """Deprecated: ``StripedLock(path, 64).lock(key)`` is the same lock as ``ZkLock(stripe(path, key, 64))``."""

    def lock(self, key: str, *, timeout: float | timedelta | None = 10.0) -> ZkLock:
        """
        Return the lock of a key. The first call asks the server for the number of stripes, within `timeout` seconds.

        Raises:
            CountMismatchError: others use this path with another number of stripes.
            ConnectionLostError: no server answered in time.
            QueueConflictError: the path is used for something else.
        """
        place = stripe(self.path, key, self.stripes)
        if not self._is_agreed:
            self._check_children([*(znodes.children(self.path, client=self._client, timeout=timeout) or ())])
            update(self.path, self._agree, client=self._client, timeout=timeout)
            self._is_agreed = True
        return ZkLock(place, client=self._client, timeout=self._timeout)


class AsyncStripedLock(_Striped):
    """Deprecated: `StripedLock` for asyncio. Use ``AsyncZkLock(stripe(path, key, 64))``."""

    async def lock(self, key: str, *, timeout: float | timedelta | None = 10.0) -> AsyncZkLock:
        """Return the lock of a key, as `StripedLock.lock` does."""
        place = stripe(self.path, key, self.stripes)
        if not self._is_agreed:
            names = await znodes.children_async(self.path, client=self._client, timeout=timeout)
            self._check_children([*(names or ())])
            await update_async(self.path, self._agree, client=self._client, timeout=timeout)
            self._is_agreed = True
        return AsyncZkLock(place, client=self._client, timeout=self._timeout)

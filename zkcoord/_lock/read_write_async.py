"""The base class of all read/write locks for asyncio. It is the same for all stores."""

# A read/write lock is a pair of locks, its *sides*. An *owner* is the task or name for which a lock is acquired.
# Each acquire returns a *grant*, and all grants of one owner on one side share a *hold*.

from typing import TYPE_CHECKING, Any

from zkcoord._lock.grant_async import AsyncGrant
from zkcoord._lock.lock_async import AsyncBaseLock, missing_attribute_error
from zkcoord._lock.pickling import ByPublicName
from zkcoord.errors import AcquireTimeoutError, NotHeldError


class AsyncBaseReadWriteLock[L: AsyncBaseLock[Any], G: AsyncGrant](ByPublicName):
    """
    The base class of all read/write locks. Not for direct use.

    Attributes:
        read: the lock of readers.
        write: the lock of writers.
    """

    read: L
    write: L

    if not TYPE_CHECKING:  # a type checker would accept any attribute

        def __getattr__(self, name):
            # If only the sides have this attribute, the error says so. `vars` avoids a recursion while `read` is
            # not set.
            if name.startswith("_") or not hasattr(type(vars(self).get("read")), name):
                raise missing_attribute_error(self, name, is_pair=True)
            raise AttributeError(
                f"{type(self).__name__} has two sides, and no {name}() itself: call .read.{name}() or .write.{name}()"
            )

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path}>"

    @property
    def path(self) -> str:
        """The lock's path, normalised."""
        return self.read.path

    async def try_upgrade(self) -> G | None:
        """
        Upgrade to the write lock if this owner is the only reader and no other client waits; otherwise return None.

        The read grant stays held in both cases.

        Raises:
            NotHeldError: this owner does not hold the lock, or has lost it.
            GrantLostError: the read grant was lost during this call.
            ConnectionLostError: no answer within 1 s; on ZooKeeper, a third of the session timeout if that is less.
        """
        write: AsyncBaseLock[G] = self.write
        owner_key = write._owner().key
        # The owner must hold the read lock, or already the write lock. `hold_keys` returns a key for each path of a
        # lock, and a side has one path. `_find_hold` returns None unless the hold with that key is live.
        if all(write._find_hold(side._spec.hold_keys(owner_key)[0]) is None for side in (self.read, write)):
            raise NotHeldError(self.path, "this owner holds no read grant to upgrade")
        try:
            # A timeout of 0 does not wait. The list would receive the new grant, and is not needed here. With
            # `is_upgrade`, the owner's own read lock does not block the acquire.
            return await write._acquire(0.0, [], is_upgrade=True)
        except AcquireTimeoutError:
            return None

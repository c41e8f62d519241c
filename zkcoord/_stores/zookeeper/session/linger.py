"""
Locks with ``linger=``: the owner keeps the lock between uses until another client wants it.

To the rest of the code, `Lingerer` is one more grant of the same owner. While it exists, releasing the others does not
release the lock, and the next acquire re-enters it. When it is given back, the lock is released at once, or with the
last use.
"""

from collections.abc import Callable
from typing import Any

from zkcoord._lock.hold import Hold
from zkcoord._lock.identity import decode, running_task, timestamp, with_fields
from zkcoord._runtime.clock import now
from zkcoord._stores.zookeeper.session.session import ZkSession

#: After so many seconds without a use, the data of the member say so, for operators.
SHOWN_AFTER_S = 1.0


class Lingerer:
    """
    A grant that keeps a hold between uses. Thread-safe; never blocks.

    Attributes:
        claim: as for every grant; empty once it is given back.
        since: when the last use ended.
        linger_s: how long the lock may stay unused, in seconds.
    """

    #: Tells `QuickHandler` that this watcher never blocks, so it can be called on kazoo's own thread.
    is_quick = True

    def __init__(self, hold: Hold, session: ZkSession, linger_s: float) -> None:
        self.hold_ref: list[Hold] = []
        self.idle_since = now()
        self.linger_s = linger_s
        self._hold = hold
        self._session = session
        self._node = hold.nodes[0]
        self._is_shown = False  # whether the member's data say that the lock is not in use

    def begin(self, done: Callable[[], object]) -> None:
        """
        Keep the hold, and watch for other clients. Call `done` once those that wait already are known.

        Only for the service thread: Ctrl-C in here could leave one of kazoo's locks acquired.
        """

        def listed(result: Any) -> None:
            if not result.successful() or result.value != [self._node.name]:
                self.end()
            done()

        if self._hold.linger is None:
            self._hold.linger = self
            self._hold.add_grant(self, [self._hold])
            self._hold.on_revoke(self.end)
            self._session.service.call_at(self.idle_since, self.end_if_expired)
            self._session.client.get_children_async(self._node.directory, watch=self).rawlink(listed)
        else:  # another thread of the same owner was faster
            done()

    def resume(self) -> None:
        """Note which task uses the lock now, if any."""
        self._hold.task = running_task(self._hold.keys)

    def end(self, _: object = None) -> None:
        """Give the grant back, because another client wants the lock or it was not used for too long."""
        if self._hold.remove_grant(self.hold_ref) == 0:  # else a use goes on, whose end releases the lock
            self._session.inbox.put((self._session.service.finish_release, self._hold, self.hold_ref))

    __call__ = end  # called for changes of the lock's directory, and when the connection is lost

    def end_if_expired(self, moment: float) -> float | None:
        """End it if its time is over. Called on the service thread; returns when to call this again, or None."""
        if self._hold.is_released_or_lost:
            return None
        unused_s = moment - self.idle_since if self._hold.is_idle else 0.0
        if unused_s >= self.linger_s:
            self.end()
            return None
        if self._is_shown != (unused_s >= SHOWN_AFTER_S):
            self._is_shown = not self._is_shown
            self._session.client.get_async(self._node.path).rawlink(self._show)
        if not self.hold_ref:
            return None
        return moment + min(self.linger_s - unused_s, SHOWN_AFTER_S - unused_s % SHOWN_AFTER_S)

    def _show(self, result: Any) -> None:
        """Write into the member's data whether the lock is in use, without overwriting other changes."""
        if result.successful() and decode(result.value[0]):
            data, stat = result.value
            shown = with_fields(data, lingering_since=timestamp() if self._is_shown else None)
            self._session.client.set_async(self._node.path, shown, stat.version)

"""
Locks with ``linger=``: the owner keeps the lock between uses until another client wants it.

Each acquire returns a *grant*. Its *owner* is the thread, task or name for which the lock is acquired. All grants of
one owner share a *hold*, which has the lock's znode on the server, the *member*. The lock is released with the hold's
last grant. A *use* is the time in which the program has a grant. The *service thread* is the background thread of the
session, which runs timers and finishes releases.

To the rest of the code, `Lingerer` is one more grant of the same owner. While it exists, releasing the other
grants does not release the lock, and the next acquire re-enters it. When the `Lingerer` ends, the lock is
released at once, or with the last use.
"""

from collections.abc import Callable
from typing import Any

from zkcoord._lock.hold import Hold
from zkcoord._lock.identity import decode, running_task, timestamp, with_fields
from zkcoord._runtime.clock import now
from zkcoord._stores.zookeeper.session.session import ZkSession

#: After this many seconds without a use, the member's data say that the lock is unused, for operators.
MARK_UNUSED_AFTER_S = 1.0


class Lingerer:
    """
    A grant that keeps a hold between uses. Thread-safe; never blocks.

    It is also the kazoo watcher on the children of the lock's directory.

    Attributes:
        hold_ref: a list with the hold in it while this grant exists; otherwise empty.
        idle_since: the time at which the last use ended. The lock sets it when it releases a grant.
        linger_s: how long the lock may stay unused, in seconds.
    """

    #: Tells zkcoord's handler for kazoo (`QuickHandler`) that this watcher never blocks, so it can be called on kazoo's
    #: own thread.
    is_quick = True

    def __init__(self, hold: Hold, session: ZkSession, linger_s: float) -> None:
        self.hold_ref: list[Hold] = []
        self.idle_since = now()
        self.linger_s = linger_s
        self._hold = hold
        self._session = session
        self._node = hold.nodes[0]
        self._is_marked_unused = False  # whether the member's data say that the lock is not in use

    def begin(self, done: Callable[[], object]) -> None:
        """
        Add this grant to the hold, and watch for other clients.

        `done` is called after the first list of the lock's directory, which ends the lingering if another client
        already waits. Only for the service thread: Ctrl-C in here could leave one of kazoo's locks acquired.
        """

        def on_children(result: Any) -> None:
            if not result.successful() or result.value != [self._node.name]:
                self.end()
            done()

        if self._hold.linger is None:
            self._hold.linger = self
            # This counts the grant, and stores the list as `self.hold_ref`, unless the hold was released meanwhile.
            self._hold.add_grant(self, [self._hold])
            # A revoke is a request from an operator or another client to release the lock.
            self._hold.on_revoke(self.end)
            self._session.service.call_at(self.idle_since, self.end_if_expired)
            self._session.client.get_children_async(self._node.directory, watch=self).rawlink(on_children)
        else:  # another thread of the same owner was faster
            done()

    def resume(self) -> None:
        """Record which task uses the lock now, if any. Call this when an acquire re-enters the hold."""
        # A lock whose owner is given by name belongs to no task. `keys` shows whether that is so.
        self._hold.task = running_task(self._hold.keys)

    def end(self, _: object = None) -> None:
        """Release this grant, because another client wants the lock or it was not used for too long."""
        # `remove_grant` empties `hold_ref`, and returns how many grants remain; None if this one was removed before. If
        # any remain, a use is running, whose end releases the lock.
        if self._hold.remove_grant(self.hold_ref) == 0:
            # Have the service thread free the lock. A message in its inbox is a function with its arguments.
            self._session.inbox.put((self._session.service.finish_release, self._hold, self.hold_ref))

    __call__ = end  # called for changes of the lock's directory, and when the connection is lost

    def end_if_expired(self, moment: float) -> float | None:
        """
        End the lingering if the lock has been unused for `linger_s`; else keep the member's data up to date.

        The service thread calls this with the current time. Return when to call it again, or None.
        """
        if self._hold.is_released_or_lost:
            return None
        # The hold is idle while the program has no grant of it.
        unused_s = moment - self.idle_since if self._hold.is_idle else 0.0
        if unused_s >= self.linger_s:
            self.end()
            return None
        if self._is_marked_unused != (unused_s >= MARK_UNUSED_AFTER_S):
            self._is_marked_unused = not self._is_marked_unused
            self._session.client.get_async(self._node.path).rawlink(self._write_unused_mark)
        # This grant has ended, and a use that is still running will release the lock.
        if not self.hold_ref:
            return None
        # Come back when `linger_s` is over, or earlier at the next multiple of `MARK_UNUSED_AFTER_S`.
        return moment + min(self.linger_s - unused_s, MARK_UNUSED_AFTER_S - unused_s % MARK_UNUSED_AFTER_S)

    def _write_unused_mark(self, result: Any) -> None:
        """
        Write into the member's data, just read as `result`, whether the lock is in use. Overwrite no other change.
        """
        # The value is the data and the stat. `decode` returns an empty dict for data that zkcoord has not written.
        if result.successful() and decode(result.value[0]):
            data, stat = result.value
            new_data = with_fields(data, lingering_since=timestamp() if self._is_marked_unused else None)
            self._session.client.set_async(self._node.path, new_data, stat.version)

"""
Lets only some acquires join their queues at the same time: of the tasks of one event loop, or the threads of one lock.

Each thread that waits for the GIL wakes up every 5 ms. With hundreds of them the process does little else, and the
service thread hardly gets a turn. A thread that waits here costs nothing.
"""

from collections.abc import Callable
from itertools import islice

from zkcoord._core import messages as m
from zkcoord._lock.acquire import BaseAcquire
from zkcoord._runtime.mail import Procedure

#: Most tasks that join their queues at the same time. More would block the event loop, and delay heartbeats.
MOST_JOINING = 100

#: Most threads that join one queue, or are woken for a new connection, at the same time.
MAX_JOINING_THREADS = 16

#: With more members, a list costs more than the thread switches that it takes to share one.
LONG_QUEUE = 100


class LocalContenders(dict["JoinPermit", None]):
    """
    The tickets of the threads of one lock, and what its threads and tasks have last seen of the queue.

    Attributes:
        is_long: whether the queue is so long that they share their lists.
        position: how many members were ahead of one of them when it joined.
        has_moved: whether one was granted since a waiter last listed. The next list is then probably a handover's.
        rest: how many lists are still to be read without the session's copy of the queue, which was often outdated.
    """

    is_queue_long: bool = False
    position: int = 0
    has_moved: bool = False
    uncached_lists_left: int = 0

    def may_use_cache(self) -> bool:
        """Whether the next list may come from the session's copy; see `mirrors`."""
        if self.uncached_lists_left > 0:
            self.uncached_lists_left -= 1
            return False
        return self.is_queue_long

    def must_share_list(self, has_waited: bool) -> bool:
        """Whether the next list is a shared one. That of a handover is not, since the whole queue waits for it."""
        if has_waited and self.has_moved:
            self.has_moved = False
            return False
        return self.is_queue_long

    def record_list(self, listed: m.ChildrenListed, first_position: int | None) -> None:
        """Remember what a list has shown to one acquire."""
        self.is_queue_long = (listed.count or len(listed.children or ())) > LONG_QUEUE
        if first_position is not None:
            self.position = first_position


class JoinPermit:
    """The place of one acquire among those that are joining, of which `most` may do so at once."""

    def __init__(
        self, attempt: BaseAcquire, joining: dict[JoinPermit, None], most: int = MOST_JOINING
    ) -> None:
        self._most = most
        self.is_in_line = False
        self._attempt = attempt
        self._joining = joining
        self._had_company = False
        self.has_waited: bool = False

    @property
    def is_alone(self) -> bool:
        """Whether no other acquire has been joining at the same time."""
        return not self._had_company and len(self._joining) <= 1

    def wait(self, is_late: Callable[[], bool] = lambda: False) -> Procedure[m.Stop | None]:
        """Wait until fewer than `most` earlier acquires are joining. Return a `Stop` if one comes first."""
        joining = self._joining
        self.is_in_line = True  # before the check, so that no wake-up is lost
        joining[self] = None
        if len(joining) <= self._most:
            self.is_in_line = False
        while self.is_in_line:
            self.has_waited = True
            event = yield from self._attempt.next()
            if isinstance(event, m.Stop):
                return event
            if is_late():  # its turn came too late: it would only join and leave
                return m.Stop(m.TimedOut())
        return None

    def release(self) -> None:
        """Leave `joining`, since this acquire has joined its queue or has ended, and wake the next ones."""
        joining = self._joining
        if self not in joining:
            return
        joining.pop(self, None)
        if not joining:
            return
        try:  # not `list(joining)`, which takes long with thousands of tasks
            first = list(islice(joining, self._most))
        except RuntimeError:  # without the GIL, another thread may change it during the iteration
            first = list(joining)[: self._most]
        for one in first:
            one._had_company = True
            if one.is_in_line:
                one.is_in_line = False
                one._attempt.post(None)

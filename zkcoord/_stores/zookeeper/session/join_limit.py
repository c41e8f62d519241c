"""
Limits how many acquires join their queues at the same time: among one event loop's tasks, or one lock's threads.

An acquire is *joining* until it has created its znode in the lock's queue and watches the one ahead, or has ended. For
that time, a task always needs a `JoinPermit`, and a thread if its session has many acquires. The znodes in a queue are
its *members*, and a *list* is one read of their names.

Each thread that waits for the GIL wakes up every 5 ms. With hundreds of them the process does little else, and the
session's service thread, which sends the heartbeats, hardly runs. A thread that waits for a permit costs nothing.
"""

from collections.abc import Callable
from itertools import islice

from zkcoord._core import messages as m
from zkcoord._lock.acquire import BaseAcquire
from zkcoord._runtime.mail import Procedure

#: Most tasks that join their queues at the same time. More would block the event loop, and delay heartbeats.
MAX_JOINING_TASKS = 100

#: Most threads that join one queue, or are woken for a new connection, at the same time.
MAX_JOINING_THREADS = 16

#: In a queue with more members than this, a list of them costs more than the thread switches that it takes to
#: share one list among several acquires.
LONG_QUEUE = 100


class LocalContenders(dict["JoinPermit", None]):
    """
    What the acquires of one lock share while their session has many acquires.

    The dict's keys are the permits of the threads that are joining or wait to, oldest first. The attributes
    say what threads and tasks have last seen of the queue on the server.

    Attributes:
        is_queue_long: whether the queue is so long that the acquires share their requests to list it.
        position: how many blocking members were ahead of one of the acquires when it joined.
        has_moved: whether an acquire was granted since a waiter last listed. The next list is then probably a
            *handover*: that of the waiter which gets the lock next.
        uncached_lists_left: how many more lists bypass the session's cache of the queue, which was often outdated.
    """

    is_queue_long: bool = False
    position: int = 0
    has_moved: bool = False
    uncached_lists_left: int = 0

    def may_use_cache(self) -> bool:
        """Return whether the next list may come from the session's cache. Counts down `uncached_lists_left`."""
        if self.uncached_lists_left > 0:
            self.uncached_lists_left -= 1
            return False
        return self.is_queue_long

    def must_share_list(self, has_waited: bool) -> bool:
        """
        Return whether the next list shares its request with other acquires.

        A handover's list does not, since the whole queue waits for it. `has_waited` is whether the acquire
        has had members ahead.
        """
        if has_waited and self.has_moved:
            self.has_moved = False
            return False
        return self.is_queue_long

    def record_list(self, listed: m.ChildrenListed, first_position: int | None) -> None:
        """Record the queue's length from a list, and how many members were ahead of its acquire at first."""
        # `count` is the number of all members if `children` leaves some out, and otherwise 0.
        self.is_queue_long = (listed.count or len(listed.children or ())) > LONG_QUEUE
        if first_position is not None:
            self.position = first_position


class JoinPermit:
    """
    One acquire's right to join its queue, for which it may have to wait.

    Args:
        acquire: the acquire that needs the permit.
        joining: the permits that share the limit, oldest first. The first `max_joining` of them are granted.

    Attributes:
        is_waiting: whether the acquire is waiting for this permit.
        has_waited: whether it has had to wait for it.
    """

    def __init__(
        self, acquire: BaseAcquire, joining: dict[JoinPermit, None], max_joining: int = MAX_JOINING_TASKS
    ) -> None:
        self._max_joining = max_joining
        self.is_waiting = False
        self._acquire = acquire
        self._joining = joining
        self._was_contended = False  # whether another permit was released while this one was joining
        self.has_waited: bool = False

    @property
    def is_alone(self) -> bool:
        """Whether no other acquire has been joining at the same time."""
        return not self._was_contended and len(self._joining) <= 1

    def wait(self, is_late: Callable[[], bool] = lambda: False) -> Procedure[m.Stop | None]:
        """
        Wait until the acquire may join its queue, and return None.

        Return a `Stop` instead if the acquire is stopped meanwhile, or if `is_late` says that it has timed out.
        """
        joining = self._joining
        self.is_waiting = True  # before the check, so that no wake-up is lost
        joining[self] = None
        if len(joining) <= self._max_joining:
            self.is_waiting = False
        while self.is_waiting:
            self.has_waited = True
            # `next` waits for the acquire's next event: a `Stop`, as for a cancellation, or a wake-up from `release`.
            # Its caller drives this generator, so that both threads and tasks can wait here.
            event = yield from self._acquire.next()
            if isinstance(event, m.Stop):
                return event
            if is_late():  # the permit came too late: the acquire would only join and leave
                return m.Stop(m.TimedOut())
        return None

    def release(self) -> None:
        """
        Release the permit, since the acquire has joined its queue or has ended. Wake the acquires that may join now.
        """
        joining = self._joining
        if self not in joining:
            return
        joining.pop(self, None)
        if not joining:
            return
        try:  # not `list(joining)`, which takes long with thousands of tasks
            granted = list(islice(joining, self._max_joining))
        except RuntimeError:  # without the GIL, another thread may change it during the iteration
            granted = list(joining)[: self._max_joining]
        for permit in granted:
            permit._was_contended = True
            if permit.is_waiting:
                permit.is_waiting = False
                permit._acquire.post(None)  # None only wakes the acquire

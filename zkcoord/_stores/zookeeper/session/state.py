"""What the callers of one session and its service thread share."""

import weakref
from collections import deque

from zkcoord._lock.acquire import BaseAcquire, OwnerTable
from zkcoord._lock.hold import Hold
from zkcoord._runtime.mail import Mailbox
from zkcoord._stores.zookeeper.session.join_limit import JoinPermit, LocalContenders


class SessionState:
    """
    The acquires and holds of one session. They change only in steps; see `zkcoord._runtime.mail`.

    Attributes:
        acquires: the running acquires. Each gets an `Connected` for every connection.
        waiters: mailboxes that get the same events.
        owners: the hold or the running acquire for each owner and path.
        holds: the holds by the paths of their members.
        joining: acquires of tasks that have not joined their queues yet, by event loop; see `Acquire`.
        crowds: the same for threads, and what is known of the queue, by path; only while there are many acquires.
        sought: acquires by the paths of their members, without the sequence numbers.
        listing: directories that an acquire is listing. Other acquires share the next list; see
            `ServiceThread.send_shared_reads`.
        relying: waiters of semaphores that another waiter has to wake, with directory, name and limit; see
            `StalledWaiterCheck`.
        young: new holds that the service thread has not looked at.
        answers: grows whenever an acquire has processed an answer of the server.
    """

    def __init__(self) -> None:
        self.acquires: dict[BaseAcquire, None] = {}
        self.waiters: dict[Mailbox, None] = {}
        self.owners: OwnerTable = OwnerTable()
        self.holds: dict[str, Hold] = {}
        self.join_permits_by_loop: weakref.WeakKeyDictionary[object, dict[JoinPermit, None]] = (
            weakref.WeakKeyDictionary()
        )
        self.local_contenders: weakref.WeakValueDictionary[str, LocalContenders] = (
            weakref.WeakValueDictionary()
        )
        self.pending_creates: dict[str, BaseAcquire] = {}
        self.directories_being_listed: dict[str, None] = {}
        self.waiters_relying_on_predecessor: dict[BaseAcquire, tuple[str, str, int]] = {}
        self.unwatched_holds: deque[Hold] = deque()
        self.reply_count: int = 0

"""
The tables that the callers of one ZooKeeper session share with its service thread, which does the background work.

A *member* is the znode of one holder or waiter in a lock's queue. An *owner* is the thread, task or name for which
a lock is acquired, and a *hold* is a lock that an owner has acquired. An *acquire* is the object for one running call
that wants a lock. A *mailbox* is the queue from which a waiting thread or task reads replies and events.

An acquire *joins* a queue by creating its member and watching the one ahead. It may first need a *join permit*, which
limits how many do that at once, so that they cannot delay the session's heartbeats.

An *atomic section* is a run of lines without a call or a loop between them, which no signal handler can interrupt.
"""

import weakref
from collections import deque

from zkcoord._lock.acquire import BaseAcquire, OwnerTable
from zkcoord._lock.hold import Hold
from zkcoord._runtime.mail import Mailbox
from zkcoord._stores.zookeeper.session.join_limit import JoinPermit, LocalContenders


class SessionState:
    """
    The acquires and holds of one session. A dict whose values are None serves as an ordered set.

    The tables have no mutex, and change only in atomic sections, which `zkcoord._runtime.mail` explains.

    Attributes:
        acquires: the running acquires. Each gets a `Connected` event for every new connection.
        waiters: the mailboxes of other callers that wait for a connection. They get the same events.
        owners: the hold or the running acquire for each owner and path.
        holds: the holds, by the full paths of their members.
        join_permits_by_loop: for each event loop, the join permits of the acquires that have not joined yet.
        local_contenders: for each lock's path, the join permits of threads, and what is known of the queue. Used
            only while the session has many acquires.
        pending_creates: the running acquires, by the full paths of their members without the sequence numbers.
        directories_being_listed: the lock directories whose children an acquire is reading. Other acquires
            then share one request, through `ServiceThread.send_shared_reads`.
        waiters_relying_on_predecessor: the waiters of semaphores that another waiter has to wake, each with
            the directory, its member's name and the limit. `StalledWaiterCheck` wakes them if that fails.
        unwatched_holds: the new holds whose members the service thread does not watch yet, oldest first.
        reply_count: grows whenever an acquire has processed a reply that shows progress. An acquire that times out
            reads it to tell whether the session's other acquires may have delayed it.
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

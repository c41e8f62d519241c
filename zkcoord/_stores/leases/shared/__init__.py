"""
Semaphores and read/write locks on Redis and SQL.

They work as on ZooKeeper: a member joins the end of a queue, and holds the lock when those ahead leave room for it.
Members ahead only ever go away, so a member that may hold the lock once may do so until it leaves. Nothing is counted.

`participants` has the format of the queue, and the rules. `stored_participants` changes it, by the `ParticipantBackend`
of a store. `participation` is one member's way through the queue, which `acquire` runs as it runs a plain lock. Begin
to read with `participation.Participation.acquire`:

1. The membership appends its entry to the roster. The answer is a snapshot of the whole roster.
2. The entry holds its permits if they fit into the limit with all entries ahead. So a free permit takes one request.
3. A waiter whose turn has come writes its entry once more, which begins its lease.
4. The release removes the entry, and notifies exactly the waiters that now fit.

A group's members are the readers of such a lock: `group_reader` reads them, and `group_member` keeps one.

The server only appends an entry, or replaces one that is still exactly as the client saw it. So a request that arrives
late or twice cannot free a permit. It appends the entry of a try only if there is room, so a failed try writes nothing.
"""

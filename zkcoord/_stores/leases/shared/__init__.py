"""
Semaphores, read/write locks and groups on Redis and SQL.

They work as on ZooKeeper. A *member* is one holder or waiter. It joins the end of a queue, and holds the lock
when the members ahead of it do not block it. Members ahead only ever go away, so a member that may hold the
lock once may do so until it leaves. The store keeps no counter of permits.

The queue of a path is stored as one text, the *participant list*, with an entry for each member. `participants` has the
format of that list, and the rules for who may hold the lock. `stored_participants` changes the list, through the
`ParticipantBackend` of a store. `participation` takes one member through the queue, and `acquire` runs that as it runs
the acquire of a plain lock. Begin to read with `participation.Participation.acquire`:

1. The member appends its entry to the list. The reply is a snapshot of the whole list.
2. The member holds its permits if they fit into the limit with all entries ahead. So a free permit takes one request.
3. A waiter that may now hold the lock writes its entry once more, which begins its lease.
4. The release removes the entry, and notifies exactly the waiters that now fit.

A group's members are the readers of a read/write lock: `group_reader` lists them, and `group_member` keeps
one member in its group.

The server only appends an entry, or replaces an entry that is still exactly as the client saw it. So a
request that arrives late or twice cannot free a permit. The server appends the entry of a non-blocking
acquire only if it would be granted, so a non-blocking acquire that fails writes nothing.
"""

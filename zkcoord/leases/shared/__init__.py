"""
Semaphores and read/write locks on Redis and SQL.

They work as on ZooKeeper: a member joins the end of a queue, and holds the lock when those ahead leave room for it.
Members ahead only ever go away, so a member that may hold the lock once may do so until it leaves. Nothing is counted.

`roster` has the format of the queue, and the rules. `stored_roster` changes it, by the `Rosters` of a store.
`membership` is one member's way through the queue, which `acquire` runs as it runs a plain lock. Begin to read with
`membership.Membership.take`.
"""

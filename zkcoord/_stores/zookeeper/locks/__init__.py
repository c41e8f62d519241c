"""
`ZkLock` and ZooKeeper's other locks. Begin with `queue_lock`, their base class, which starts an acquire on a session.

- `locks` and `semaphore` have the public classes, and `specs` and `other_clients` check their arguments.
- `grant` is what an acquire returns, and `linger` a grant that keeps the lock after its release.
- `operators` revokes and breaks locks.
- `store` serves jobs and elections, and `reservation_store` serves reservations.
"""

"""
ZooKeeper's lock recipe, without I/O, threads, clock or randomness. Begin with `contender`, which is one acquire.

- `queue` decides who holds a lock, and `semaphore_watches` how the waiters of a semaphore wake each other.
- `queue_cache` is a session's copy of a long queue.
- `directories` guesses which parents are missing, and `pings` says when to leave an unresponsive server.
"""

"""
The algorithms, as pure functions and state machines: no I/O, no threads, no clock, no randomness.

- `contender` is ZooKeeper's lock recipe, and `messages` has its events and commands.
- `queue` and `names` decide who holds a lock, and `relay` how the waiters of a semaphore wake each other.
- `deadline` says when heartbeats are due and what they prove, and `silence` when to leave an unresponsive server.
"""

"""
Reads the queues of locks for operators, and never changes them. Begin with `reading`, which lists holders and waiters.

- `requests` reads many znodes at once, and `unreadable` reports the znodes that an ACL hides.
- `foreign` and `work_queues` recognize znodes that are no ordinary locks.
- `table` and `refresh` keep a listing up to date, and `notes` stores the holders' notes and the history.
- `deadlocks` builds the graph of who waits for whom, `runners` adds links to it, and `cycles` searches it.
"""

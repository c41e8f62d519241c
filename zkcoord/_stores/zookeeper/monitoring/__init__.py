"""
Reads the queues of locks for operators, and never changes them. Begin with `reading`, which lists holders and waiters.

- `requests` reads many znodes at once. `foreign` and `work_queues` recognize what is no ordinary lock.
- `table` and `refresh` keep a listing up to date, and `notes` stores the holders' notes and the history.
- `deadlocks` searches the graph of who waits for whom, to which `runners` adds.
"""

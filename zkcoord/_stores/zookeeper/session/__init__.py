"""
Acquires and holds locks on a ZooKeeper session, for threads and tasks. Begin with the module `session`.

A *member* is the ephemeral znode of one holder or waiter in a lock's queue. A *hold* is an acquired lock.

- `acquire` runs one acquire: `queue_requests` sends its requests, and `predecessor` watches the members ahead.
- `join_limit` limits how many acquires join their queues at once, and `budget` how many znodes a session has.
- `log_record` limits the size of a transaction in the servers' logs.
- `service` is the session's background thread, which sends heartbeats. It shares `state` with the callers.
- `clean_up` deletes abandoned members by their unique names, across reconnects.
- `linger` keeps a lock between uses, and `stalled_waiters` finds a semaphore's waiters behind a paused waiter.
- `connection` has requests and watches. On a client that zkcoord has created (`owned`), the module `reader`
  serves the socket, or `encrypted` with TLS. On a client of the user (`borrowed`), kazoo serves it.

On zkcoord's own connections, no thread waits to send. Each appends its requests to one buffer, and the thread
that is sending sends them too, so a heartbeat never waits behind hundreds of callers.

Any exception inside a TLS read or write ends the connection, since bytes may be missing. The session
continues with the next connection.
"""

"""
Runs acquires and holds on a ZooKeeper session, for threads and tasks. Begin with `session`.

- `acquire` carries out the commands of a contender: `queue_requests` sends its requests, and `predecessor` watches the
  members ahead. `join_limit` limits how many acquires join their queues at once, and `budget` how many znodes a session
  has.
- `log_record` limits the size of a transaction in the servers' logs.
- `service` is the session's thread, which sends heartbeats. It shares `state` with the callers.
- `clean_up` deletes abandoned members by their unique names, across reconnects.
- `linger` keeps a lock between uses, and `stalled_waiters` finds a semaphore's waiters behind a paused one.
- `connection` has requests and watches. On a client that is `owned`, a `reader` serves the socket, or `encrypted` with
  TLS. On one that is `borrowed`, kazoo does.

No thread waits for its turn to send. Each appends its requests to one buffer, and the thread that is sending takes them
along, so a heartbeat never waits behind hundreds of callers.

Any exception inside a TLS read or write ends the connection, since bytes may be missing. The session goes on with the
next connection.
"""

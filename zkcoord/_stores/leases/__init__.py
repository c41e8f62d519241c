"""
What the locks on Redis, SQL and memory share. A lock is a name with a lease, which is renewed while the lock is held.

Begin to read with `acquire.Acquire`, which waits for a lock, and go on with `lease.Lease`, which keeps it.

Nothing here imports a store. A store's ``__init__.py`` has its `driver`, by which this package knows it. Its `backend`
takes, renews and drops a name, each in one atomic step. Its `records` have the steps of jobs and elections, and its
`rosters` those of the locks in `shared`. Its `errors` only classify what its library raises.

The files here serve all stores:

- `pool` runs the steps, and has the rules for them. `registry` gives each client one pool, and keeps it while it has
  `connections`. `backend.Pooled` declares all that a pool asks of a store, with defaults.
- Steps wait for a thread in the `backlog`, and share round trips in a `batch`. `blocked_paths` keeps a locked row from
  delaying other paths, and `diagnosis` turns failures into the callers' errors.
- `local_queue` lets only a few waiters of a process ask the store, and `waiters` listens for notifications of releases.
- `Lease.take` and `Lease.drop` are generators of requests (`exchange`). For a plain lock on Redis, a task sends them on
  its own event loop (`pipeline`). Connects, renewals, other kinds of lock, records, Cluster, Redlock, custom connection
  classes, Windows and gevent always use the pool's threads.
- `locks` has the base class of the public locks, and their grants. `store` serves jobs and elections on a `server`.
"""

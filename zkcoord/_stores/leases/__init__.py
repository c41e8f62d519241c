"""
What the locks on Redis, SQL and memory share.

On these stores a lock is a name with a *lease*: the store frees the name unless its holder renews it in time.
An *operation* is a function that takes a connection, and sends one or more requests on it. A *record* is a
small value that the store keeps with a lock, such as the state of a job.

Begin to read with `acquire.LeaseAcquire`, which waits for a lock, and continue with `lease.Lease`, which keeps it.

Nothing here imports a store. A store's ``__init__.py`` has its `driver`, by which this package knows it. Its
`backend` acquires, renews and releases a name, each in one atomic operation. Its `records` have the
operations of jobs and elections, and its `participant_backend` has the operations of the locks in `shared`.
Its `errors` only classify what its library raises.

The files here serve all stores:

- `pool` runs the operations, and has the rules for them. `registry` gives each client one pool, and keeps it while it
  has `connections`. `backend.PoolBackend` declares all that a pool needs from a store, with defaults.
- Operations wait for a thread in the `backlog`, and share round trips in a `batch`. `blocked_paths` keeps a
  locked row from delaying other paths, and `diagnosis` turns failures into the callers' errors.
- `local_queue` lets only a few waiters of a process send requests, and `waiters` listens for notifications of
  releases. `polling` says how long a waiter pauses without a notification.
- `Lease.acquire_operation` and `Lease.release_operation` are generators of requests (`exchange`). For a plain lock on
  Redis, a task sends them on its own event loop (`pipeline`). Connects, renewals, other kinds of lock, records,
  Cluster, Redlock, custom connection classes, Windows and gevent always use the pool's threads.
- `locks` has the base class of the public locks, and their grants. `store` serves jobs and elections on a `server`.

If the first waiter leaves a free lock unclaimed for 0.6 s, others overtake it until it polls again. In a
process with hundreds of waiters, a dead waiter's entry in the queue lasts longer, but at most for its lease,
or 3 s if the lease is shorter. On Redis, a waiter that freezes within 0.1 s before the lock is handed to it
can keep the lock busy for one lease. A thread that an unresponsive server blocks is replaced by a new thread.

A request that arrives after its caller has given up changes no grant, and undoes no later write of a job's holder.
There are three exceptions. An acquire that arrives after its release holds the lock until the client repeats the
release, at most for one lease. The late creation of a record can bring back an empty record of a job or slot that was
deleted meanwhile. A late delete by ``zkcoord forget`` can remove a record that was created meanwhile.
"""

# `shared` and the files here import each other; `zkcoord._lock.database` says why it must then be loaded first.
from zkcoord._stores.leases import shared  # noqa: F401

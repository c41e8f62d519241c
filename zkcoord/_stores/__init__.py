"""
The stores, one package each: `zookeeper`, `redis`, `sql`, and `memory` for tests. The last three share `leases`.

A *store* is the server that decides who has a lock. The files here find the store that a ``client=`` connects
to. Begin with `drivers`, the table of all kinds. `default` has the store that `configure` sets, `choose`
gives recipes and commands a `Store`, `any_lock` has the locks that work on each store, and `locked` is the
decorator. Nothing here loads a store's library before that store is chosen.

So a job on SQLite loads neither kazoo nor redis-py. To keep it so, the modules of jobs and elections name
ZooKeeper's classes only in annotations, and import a store inside the function that chooses it.

Recipes reach the private names of a grant only through `work`.
"""

"""
The stores, one package each: `zookeeper`, `redis`, `sql`, and `memory` for tests. The last three share `leases`.

The files here find the store that a ``client=`` leads to. Begin with `drivers`, the table of all kinds. `default` has
the store that `configure` sets, `choose` gives recipes and commands a `Store`, and `locked` is the decorator. Nothing
here loads a store's library before that store is chosen.

So a job on SQLite loads neither kazoo nor redis-py. To keep it so, the modules of jobs and elections name ZooKeeper's
classes only for type checkers. Late imports are plain statements inside functions, so that tools like PyInstaller find
them. `zkcoord._runtime.fork_hooks` has their rule, which ``tests/runtime/test_imports.py`` checks.

Recipes reach the private names of a grant only through `work`.
"""

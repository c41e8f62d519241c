"""
Finds the store that a ``client=`` leads to: ZooKeeper, or one of those in `zkcoord.leases`.

`drivers` has the table of all kinds, and `default` the store that `configure` sets. `choose` gives recipes and commands
a `Store`. Nothing here loads a store's library before that store is chosen.
"""

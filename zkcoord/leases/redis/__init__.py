"""
Leases on Redis.

`locks` and `records` have the steps, as Lua scripts. `client` makes the connections, with `settings`, `tls` and
`cluster`. `redlock` runs the same steps on a `majority` of several servers.
"""

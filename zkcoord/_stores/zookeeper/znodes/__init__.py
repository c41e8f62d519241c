"""
Implements `zkcoord.znodes`. Begin with `calls`, which reads and writes within a deadline.

- `values` and `clients` are what the calls take and return. `stats` and `watches` are further reads for recipes.
- `follow` iterates over changes. `kept` keeps a znode in existence, by an `persistent_znode`.
- `clean_up` removes watches and znodes in the background, and `waits` has pauses and events.
"""

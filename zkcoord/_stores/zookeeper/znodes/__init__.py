"""
Implements `zkcoord.znodes`. Begin with `calls`, which reads and writes within a deadline.

- `values` and `clients` define what the calls accept and return. `stats` and `watches` are further reads for recipes.
- `follow` iterates over changes. `kept` keeps a znode in existence, and `persistent_znode` does its background work.
- `clean_up` removes watches and znodes in the background, and `waits` has pauses and events.
- `foreign_data` keeps recipes from destroying an application's data.
"""

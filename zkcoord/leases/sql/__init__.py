"""
Leases in PostgreSQL, MySQL and SQLite.

`locks` and `records` have the steps, as statements. `client` makes the connections: from a `url`, from `django`, or
through the `bridge` to a driver for asyncio. `notifications` hears PostgreSQL's calls to the next in line.
"""

"""
Options, connections and output that the commands share. Begin with `options`.

Each command has one implementation for all stores. Commands that acquire locks connect, close and record events through
an `access.StoreClient`. Commands for operators inspect and change locks through an `admin.BaseAdmin`. Both interfaces
have one implementation for ZooKeeper, and one for Redis and SQL.
"""

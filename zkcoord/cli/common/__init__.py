"""
Options, connections and output that the commands share. Begin with `options`.

Each command has one body for all stores. Those that take locks connect, close and record events through an
`access.StoreClient`, of which there is one for ZooKeeper and one for all others. Those for operators read and act
through a `admin.BaseAdmin` in the same way.
"""

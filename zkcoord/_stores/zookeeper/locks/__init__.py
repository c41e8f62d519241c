"""The locks on ZooKeeper."""

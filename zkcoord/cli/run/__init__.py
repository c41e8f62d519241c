"""The commands that hold a lock: ``run``, ``elect`` and ``lock-hold``."""

"""
Locks that SQLAlchemy's transactions keep.

- `keeping` decides which transaction keeps a lock, and ends it. Begin there.
- `hooks` reports each use of a session, `marks` under which locks that is, `statements` what it writes, and `idleness`
  that it was left alone.
- `sessions` finds the connections of a session, and `snapshots` whether one reads old rows.
"""

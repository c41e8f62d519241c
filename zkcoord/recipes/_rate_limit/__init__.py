"""
The parts of `RateLimit`.

Without I/O: `record` is the stored form, `rule` decides when a call starts, and `usage` sums a record up for operators.

A `call` only waits, in `waiting`. One `writer` for each path and process reads and writes the store for all its calls,
and one watcher checks their `until` events. Both are a `shared_worker`. `pauses` writes a pause, and `events`
has the log events.
"""

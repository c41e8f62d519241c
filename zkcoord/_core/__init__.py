"""
The values and rules that all stores build on: no I/O, no threads, no clock, no randomness. Begin with `status`.

- `status` has the states of a grant (an acquired lock), and `messages` the events, commands and outcomes of an acquire.
- `paths` and `template` make a lock's path.
- `names` says which entries of a lock's queue wait for which, and `limits` encodes a semaphore's limit.
- `deadline` says when heartbeats are due and what they prove, and `stalls` whether this process caused a lock's loss.
- `conflicts` and `refusals` make errors that several packages raise.
"""

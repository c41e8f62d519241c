"""
The values and rules below all stores: no I/O, no threads, no clock, no randomness. Begin with `status`.

- `status` has the states of a grant, and `messages` the events, commands and outcomes of an acquire.
- `paths` and `template` make a lock's path. `names` says which members wait for which, and `limits` stores a limit.
- `deadline` says when heartbeats are due and what they prove, and `stalls` whether this process caused a loss.
"""

"""
What `once`, `RunOnce` and ``zkcoord run --slot`` share. Begin with `loop`.

- `loop` is the one loop of all three, and `calls` adds what a function needs.
- `outcomes` says how an attempt has ended, `task_queues` what a queue's signal means, and `hooks` tells ``on_end=``.
- `jobs` reads and writes a job's records. `slots`, `progress` and `slot_decisions` have their rules, without I/O.
- `timetable`, `zones` and `slot_names` say which slot a moment belongs to.
- `timer` starts jobs at their planned times (`agenda`), a few at a time (`pacing`); `timer_jobs` takes part in one
  slot.
- `schedule_sync` lets timers change a job's schedule. `disputes` has its rules, without I/O.
- `old_slots` converts the records of earlier releases, and `old_pickles` their pickles.
"""

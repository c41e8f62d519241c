"""
The code that `once`, `RunOnce`, `Scheduler` and the commands for jobs share. Begin reading with `loop`.

A *job* is work that several hosts are ready to do, and that only one of them should do each time. A *slot* is one
scheduled time of a job, or a name for work that is done once. An *attempt* is one start of a slot's work on one host.

- `loop` takes one call through one slot, and `calls` adds what is needed to run a Python function.
- `outcomes` describes how an attempt has ended, `task_queues` interprets what a function raises for its task
  queue, and `hooks` calls ``on_end=``.
- `jobs` reads and writes a job's records. `slots`, `progress`, `slot_decisions`, `pauses`, `retention` and
  `zone_differences` have the rules for those records, without I/O.
- `timetable`, `cron_times`, `on_calendar` and `zones` find the planned times of a schedule. `slot_names` and
  `slot_name_warnings` check the text that the user gives as a slot.
- `late_starts`, `reruns`, `tenants` and `under_test` explain to the user why a call did not run.
- `timer` starts jobs at their planned times (`agenda`), a few at a time (`pacing`). `timer_jobs` runs one
  slot for the timer.
- `schedule_sync` lets timers change a job's schedule. `disputes` has its rules, without I/O.
- `old_slots` converts the records of earlier releases, and `old_pickles` converts their pickles.
"""

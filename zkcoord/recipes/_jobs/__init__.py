"""
What `once`, `RunOnce` and ``zkcoord run --slot`` share.

`jobs` reads and writes a job's records, and `slots` has their rules, without I/O. `timetable`, `zones` and `slot_names`
say which slot a moment belongs to. `old_slots` converts the records of the first release.
"""

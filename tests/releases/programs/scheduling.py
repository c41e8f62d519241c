"""A `Scheduler` with one job, for releases from 0.3.0 on."""

import sys

from common import recipes


def serve(store, schedule, name):
    """Until stdin ends, add a line with the slot and `name` to the file "runs" for each run."""
    options = {} if store == "zookeeper" else {"client": store}

    @recipes.once("/shared/timed", slot=schedule, slot_arg="slot", **options)
    def job(slot):
        with open("runs", "a", encoding="utf-8") as runs:
            print(slot, name, file=runs)

    with recipes.Scheduler(job):
        sys.stdin.read()

"""recipes/schedule_a_function.py: start several, and one of them does each run."""

import os
import time

from zkcoord.recipes import Scheduler, once


@once("/examples/jobs/tick", slot="2s", slot_arg="slot")  # or slot="30 1 * * *"
def tick(slot: str) -> None:
    print(f"process {os.getpid()} runs {slot}")


with Scheduler(tick):
    time.sleep(5)  # your service goes here

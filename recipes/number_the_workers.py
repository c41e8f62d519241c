"""recipes/number_the_workers.py: two processes get a number, and the others wait."""

import signal
import sys
import time

from zkcoord import GrantLostError
from zkcoord.recipes import WorkerId

for signum in (signal.SIGINT, signal.SIGTERM):
    signal.signal(signum, lambda number, _: sys.exit(128 + number))

while True:
    print("waiting for a number", flush=True)
    try:
        with WorkerId("/examples/workers", count=2) as worker:
            print("worker", worker.number, "of", worker.count, flush=True)
            while True:
                worker.grant.check()  # before each use that must be unique
                time.sleep(1)  # your work goes here
    except GrantLostError:
        print("lost the number", flush=True)

"""recipes/know_the_others.py: processes see each other, and divide customers."""

import signal
import sys
import time

from zkcoord.recipes import Group, HashRing

group = Group("/examples/caches")


def rebalance(members: dict[str, str]) -> None:
    ring = HashRing(list(members))
    mine = [n for n in range(12) if ring.owner(f"customer-{n}") == group.id]
    print(f"members: {len(members)}, my customers: {mine}", flush=True)


for signum in (signal.SIGINT, signal.SIGTERM):
    signal.signal(signum, lambda number, _: sys.exit(128 + number))

with group, group.follow(rebalance):
    while True:
        time.sleep(1)  # your service goes here

"""recipes/lock_many_keys.py: 64 locks serve any number of customers."""

import time

from zkcoord import ZkLock
from zkcoord.recipes import stripe

for customer in ("ada", "grace"):
    with ZkLock(stripe("/examples/customers", customer, 64), timeout=30.0) as grant:
        print(f"billing {customer} under {grant.path}", flush=True)
        time.sleep(0.5)
        print(f"billed {customer}", flush=True)

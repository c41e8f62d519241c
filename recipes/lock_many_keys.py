"""recipes/lock_many_keys.py: 64 locks serve any number of customers."""

from zkcoord import ZkLock
from zkcoord.recipes import stripe

with ZkLock(stripe("/examples/customers", "customer-4711", 64), timeout=5.0) as grant:
    print("customer-4711 is under", grant.path)

"""recipes/know_the_others.py: who is running, and whose key is this?"""

import uuid

from zkcoord.recipes import Group, HashRing

with Group("/examples/caches", str(uuid.uuid4())) as group:
    ring = HashRing(list(group.members()))
    print("customer-17 is mine:", ring.owner("customer-17") == group.id)

"""recipes/share_a_rate.py: all processes together make five calls a second."""

import time

from zkcoord.recipes import RateLimit

vendor = RateLimit("/examples/vendor", 5, per=1)

for order in range(6):
    vendor.acquire(timeout=30)
    print(time.strftime("%X"), "sending order", order, flush=True)

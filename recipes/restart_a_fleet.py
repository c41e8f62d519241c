"""recipes/restart_a_fleet.py: two hosts restart at a time; a bad build halts that."""

import os
import socket
import sys
import time

from zkcoord.recipes import Reservation

host = os.environ.get("FLEET_HOST", socket.gethostname())
rollout = Reservation("/examples/restart", places=2)

print(host, "waits for a place", flush=True)
rollout.acquire(host, ttl=None)  # after a reboot, the host finds its place again
print(host, "restarts", flush=True)
time.sleep(1)  # your restart goes here
if os.environ.get("FLEET_BUILD") == "bad":  # and your health check
    sys.exit(f"{host} is unhealthy, and keeps its place")
rollout.release(host)
print(host, "is healthy", flush=True)

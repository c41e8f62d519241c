"""
A member of a partitioner: ``python fleet_member.py FOLDER FRONT HOSTS LEASE NAME LOG``, on the zkcoord of that folder.

Each line of the log has a shard, its token, the member, and a time after which ``shard.check()`` has passed. A member
whose name begins with "sick" fails after the first line of each term.
"""

import asyncio
import logging
import os
import sys
import time

sys.path.insert(0, sys.argv[1])

import zkcoord
from zkcoord.recipes import AsyncPartitioner, Partitioner

FOLDER, FRONT, HOSTS, LEASE_S, NAME, LOG = sys.argv[1:]
SHARDS, STEP_S = 12, 0.05


def step(shard):
    at = time.monotonic()
    shard.check()
    os.write(log, f"{shard.number} {shard.token} {NAME} {at}\n".encode())
    if NAME.startswith("sick"):
        raise OSError("no space left on this host")


def work(shard):
    while not shard.lost.wait(STEP_S):
        step(shard)


async def work_async(shard):
    while True:
        await asyncio.sleep(STEP_S)
        step(shard)


assert zkcoord.__file__.startswith(FOLDER)
logging.disable()
log = os.open(LOG, os.O_WRONLY | os.O_APPEND)
zkcoord.configure(hosts=HOSTS, session_timeout=float(LEASE_S))
if FRONT == "asyncio":
    asyncio.run(AsyncPartitioner("/shards", SHARDS, NAME).run(work_async))
else:
    Partitioner("/shards", SHARDS, NAME).run(work)

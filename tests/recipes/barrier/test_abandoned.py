"""The removal of an interrupted leaver's ticket stays with the coordinator that it began with."""

import sys

import pytest

from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S

PROGRAM = """
import asyncio, threading
import zkcoord
from zkcoord.recipes import AsyncDoubleBarrier
from zkcoord.server import EmbeddedServer

async def cancel_a_leaver():
    members = [AsyncDoubleBarrier("/barrier", 31) for _ in range(31)]
    await asyncio.gather(*(one.enter() for one in members))
    leaving = asyncio.create_task(members[0].leave())
    await asyncio.sleep(0)
    leaving.cancel()

def run_after_the_close(thread, run=threading.Thread.run):
    if thread.name == "zkcoord-delete":
        closed.wait()
    run(thread)

closed, threading.Thread.run = threading.Event(), run_after_the_close
with EmbeddedServer() as server:
    zkcoord.configure(server.hosts)
    asyncio.run(cancel_a_leaver())
    zkcoord.Coordinator.of().close()
    closed.set()
    for thread in threading.enumerate():
        if thread.name == "zkcoord-delete":
            thread.join()
    zkcoord.configure(server.hosts + "/other")  # raises if the default coordinator is in use
"""


@pytest.mark.system
def test_it_does_not_reopen_a_closed_default_coordinator():
    with programs.start([sys.executable, "-c", PROGRAM], env=programs.environment()) as program:
        try:
            assert 0 == program.wait(PATIENCE_S)
        finally:
            program.kill()

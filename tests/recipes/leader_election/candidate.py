"""
A candidate that notes when it believed that it led, alone (``python -m tests.recipes.leader_election.candidate``) or
beside a test.

Alone it campaigns on a thread or, as ``asyncio``, in a task.

Times are of ``time.monotonic``, which all processes of a machine share. ``begin TOKEN TIME`` is written when a term
begins, ``end TOKEN TIME`` when it is over, with the last moment at which it was still believed in. That is 0 if
it was lost before the first look, because the thread was late.
"""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable

from tests.support.subprocesses.processes import end_with_parent
from zkcoord import Coordinator
from zkcoord.recipes import AsyncLeaderElection, AsyncTerm, LeaderElection, Term

Note = Callable[[str, int, float], object]

#: Seconds between two looks: often enough to catch a belief that lasts too long.
LOOK_S = 0.005


def worker(note: Note, look_s: float = LOOK_S) -> Callable[[Term], None]:
    """Return a function for `LeaderElection.run`."""

    def work(term: Term) -> None:
        last = 0.0
        note("begin", term.token, time.monotonic())
        while True:
            now = time.monotonic()  # before the look: what it says was true at a later moment
            if term.lost.is_set():
                break
            last = now
            term.lost.wait(look_s)
        note("end", term.token, last)

    return work


def async_worker(note: Note, look_s: float = LOOK_S) -> Callable[[AsyncTerm], Awaitable[None]]:
    """Return a coroutine function for `AsyncLeaderElection.run`."""

    async def work(term: AsyncTerm) -> None:
        last = 0.0
        note("begin", term.token, time.monotonic())
        try:
            while True:
                now = time.monotonic()
                if term.lost.is_set():
                    break
                last = now
                await term.lost.wait(look_s)
        finally:  # it may be cancelled
            note("end", term.token, last)

    return work


def tell(what: str, token: int, at: float) -> None:
    """Note it on the output."""
    print(what, token, repr(at), flush=True)


def main(hosts: str, path: str, name: str, session_s: float, front: str) -> None:
    with Coordinator(hosts, session_timeout=session_s) as coordinator:
        if front == "asyncio":
            election = AsyncLeaderElection(path, client=coordinator, name=name, on_lost="signal")
            asyncio.run(election.run(async_worker(tell)))
        else:
            LeaderElection(path, client=coordinator, name=name).run(worker(tell))


if __name__ == "__main__":
    end_with_parent()
    main(sys.argv[1], sys.argv[2], sys.argv[3], float(sys.argv[4]), sys.argv[5])

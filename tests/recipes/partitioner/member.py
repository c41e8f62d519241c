"""
A member of a partitioner in a process of its own (``python -m tests.recipes.partitioner.member``), which notes what it
believed.

It works on threads or, as ``asyncio``, in tasks.

``begin SHARD TOKEN TIME`` is written when a shard is gained, ``end SHARD TOKEN TIME`` when it is over, with the last
moment at which it was still believed in; times are of ``time.monotonic``, which all processes of a machine share.
"""

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from tests.recipes.leader_election import candidate
from tests.support.subprocesses.processes import end_with_parent
from zkcoord import Coordinator
from zkcoord.recipes import AsyncPartitioner, AsyncTerm, Partitioner, Shard, Term

Note = Callable[[str, int, int, float], object]

#: Seconds between two looks.
LOOK_S = 0.02

_write = threading.Lock()


def worker(note: Note) -> Callable[[Shard[Term]], None]:
    """Return a function for `Partitioner.run`."""
    return lambda shard: candidate.worker(_note_for(shard, note), LOOK_S)(shard.term)


def async_worker(note: Note) -> Callable[[Shard[AsyncTerm]], Awaitable[None]]:
    """Return a function for `AsyncPartitioner.run`."""
    return lambda shard: candidate.async_worker(_note_for(shard, note), LOOK_S)(shard.term)


def _note_for(shard: Shard[Any], note: Note) -> candidate.Note:
    return lambda what, token, at: note(what, shard.number, token, at)


def tell(what: str, shard: int, token: int, at: float) -> None:
    """Note it on the output."""
    with _write:
        print(what, shard, token, repr(at), flush=True)


def main(hosts: str, path: str, shards: int, name: str, session_s: float, front: str) -> None:
    with Coordinator(hosts, session_timeout=session_s) as coordinator:
        if front == "asyncio":
            asyncio.run(AsyncPartitioner(path, shards, name, client=coordinator).run(async_worker(tell)))
        else:
            Partitioner(path, shards, name, client=coordinator).run(worker(tell))


if __name__ == "__main__":
    end_with_parent()
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4], float(sys.argv[5]), sys.argv[6])

"""Many seeds, on each core that we may use: which break a promise, and the smallest schedule that still does."""

import gc
import logging
import multiprocessing
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

from tests.promises.simulation.simulated.draw import draw, draw_late_ping, draw_shortened, draw_worst
from tests.promises.simulation.simulated.plan import Plan, shrink
from tests.promises.simulation.simulated.world import Violation, play

#: Seeds that a worker process plays before it reports.
CHUNK = 100

#: So many are not worth other processes.
FEW = 1_000


def plan_of(seed: int) -> Plan:
    """Every other plan is made for one of the worst moments."""
    plan = (draw, draw_worst, draw, draw_late_ping, draw, draw_worst, draw, draw_shortened)[seed % 8](seed)
    return replace(plan, lists_servers=seed % 32 >= 24)


def fault_of(plan: Plan) -> str | None:
    """Play a plan; what it broke, with the schedule, or None."""
    try:
        play(plan)
    except Violation as error:
        return "\n".join([str(error), *getattr(error, "__notes__", ())])
    return None


def explain(plan: Plan) -> str:
    """Describe a failing plan by the smallest one that fails."""
    return fault_of(shrink(plan, lambda smaller: fault_of(smaller) is not None)) or "it does not fail again"


def run(first: int, count: int, make: Callable[[int], Plan] = plan_of) -> Iterator[tuple[int, list[int]]]:
    """
    Play the plans that `make` draws for `count` seeds from `first` on.

    Yields:
        How many are done, and the failing seeds among the last ones.
    """
    chunks = [(at, min(CHUNK, first + count - at)) for at in range(first, first + count, CHUNK)]
    done = 0
    if count <= FEW:
        yield count, [seed for chunk in chunks for seed in _play_chunk(make, chunk)[1]]
        return
    with multiprocessing.get_context("spawn").Pool(len(os.sched_getaffinity(0)), _begin) as pool:
        for size, failing in pool.imap(partial(_play_chunk, make), chunks):
            done += size
            yield done, failing


def _begin() -> None:
    """Prepare a worker process."""
    logging.disable(logging.CRITICAL)  # losses are what it is about
    gc.freeze()
    gc.set_threshold(20_000)  # few objects outlive their schedule, so that more collections find no more


def _play_chunk(make: Callable[[int], Plan], chunk: tuple[int, int]) -> tuple[int, list[int]]:
    first, count = chunk
    return count, [seed for seed in range(first, first + count) if fault_of(make(seed)) is not None]

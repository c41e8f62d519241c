"""The rules of a timer: which planned time is due, and which missed run is caught up. No I/O and no clock."""

import heapq
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from zkcoord.recipes._jobs.slots import JobHistory, Slot, SlotState, slot_at
from zkcoord.recipes._jobs.timetable import Timetable

#: A running timer may begin a run this many seconds late, however short `catch_up` is. No start is exact.
ON_TIME_S = 5.0


@dataclass(slots=True)
class PendingRun:
    """A slot that waits for its run."""

    slot: Slot
    next_planned_at: float  # the next planned time, in seconds since 1970
    since: float  # when the run began to wait, by the monotonic clock
    is_retry: bool = False  # whether the run has had an attempt
    paced_s: float = 0.0  # for how long the timer itself has delayed the run

    def add_queue_delay(self, queued_at: float | None, now: float) -> None:
        """Count the time for which its run, or the poll before that, has waited behind other jobs."""
        if queued_at is not None:
            self.paced_s += now - max(queued_at, self.since)


class Agenda:
    """The next planned time of each schedule. Times are in seconds since 1970."""

    def __init__(self, tables: Sequence[Timetable], now: float) -> None:
        self._tables = list(dict.fromkeys(tables))  # jobs with one schedule share its arithmetic
        self._jobs: dict[Timetable, list[int]] = {table: [] for table in self._tables}
        for number, table in enumerate(tables):
            self._jobs[table].append(number)
        self._seen = now
        self._plan(now)

    @property
    def next_at(self) -> float:
        return self._heap[0][0] if self._heap else math.inf

    def due(self, now: float) -> Iterator[tuple[int, float, float, float]]:
        """
        Yield each job whose time has come: its index, the time that was awaited, its planned time, and the next one.

        If several of a job's times have passed, as during a suspend, only the newest is yielded. After a step back of
        the clock, times come again: the store knows which of them are done.
        """
        if now < self._seen:
            self._plan(now)
        self._seen = now
        while self.next_at <= now:
            awaited, index = self._heap[0]
            planned, following = self._tables[index].planned_times_around(now)
            heapq.heapreplace(self._heap, (following, index))
            for number in self._jobs[self._tables[index]]:
                yield number, awaited, planned, following

    def _plan(self, now: float) -> None:
        self._heap = sorted(
            (table.planned_times_around(now)[1], index) for index, table in enumerate(self._tables)
        )


def planned_time_before(table: Timetable, planned: float) -> float:
    """Return the last planned time before a moment."""
    return table.planned_times_around(planned - 0.5)[0]


def first_missed_time(table: Timetable, history: JobHistory) -> float:
    """Return the first planned time after the newest one that the job has reached; infinity without a plan."""
    return (
        table.planned_times_around(max(history.plan.asked, history.plan.due))[1] if history.plan else math.inf
    )


def planned_slot(schedule: str, planned: float) -> Slot:
    """Return the slot of a planned time, as a start at exactly that time would get it."""
    return slot_at(schedule, datetime.fromtimestamp(planned, UTC).astimezone())


def latest_start(due: PendingRun, catch_up_s: float | None) -> float:
    """
    Return until when the first attempt at a slot may begin. From the next planned time on, that one is the newest.

    A run that has only waited behind other jobs is on time, however many there are.
    """
    if catch_up_s is None:
        return due.next_planned_at
    return min(due.next_planned_at, due.slot.asked + max(catch_up_s, ON_TIME_S + due.paced_s))


def needs_catch_up(slot: Slot, history: JobHistory) -> bool:
    """
    Return whether the newest planned time may still need a run, when a timer starts.

    A new job has this slot as its plan, and no run of it: the time had passed before the job was known.
    """
    if history.plan is None or slot.due > history.plan.due:
        return True
    attempts = [run for run in history.runs if run.slot == slot.name]
    return bool(attempts) and attempts[-1].state not in (SlotState.DONE, SlotState.SKIPPED)

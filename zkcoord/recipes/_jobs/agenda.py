"""
The rules of a timer: which planned time is due, and which missed run is caught up. No I/O and no clock.

A *job* is work that only one of several hosts should do each time. A *timer* is `Scheduler` or ``zkcoord cron``, which
start jobs at the *planned times* of their schedules. A *slot* is the run that belongs to one planned time. To *catch
up* is to run a slot after its time has passed. A job's stored *plan* says which slot the job has reached, on any host.
"""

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
        """
        Add to `paced_s` the time for which this run, or the poll of the job's schedule before it, was queued
        behind other jobs.

        Both times are by the monotonic clock. A `queued_at` of None means that nothing was queued.
        """
        if queued_at is not None:
            self.paced_s += now - max(queued_at, self.since)


class Agenda:
    """
    The next planned time of each job. Times are in seconds since 1970.

    A job is known by the index of its timetable in `tables`.
    """

    def __init__(self, tables: Sequence[Timetable], now: float) -> None:
        self._timetables = list(dict.fromkeys(tables))  # jobs with one schedule share its arithmetic
        self._job_indexes: dict[Timetable, list[int]] = {timetable: [] for timetable in self._timetables}
        for job_index, timetable in enumerate(tables):
            self._job_indexes[timetable].append(job_index)
        self._last_checked_at = now
        self._build_heap(now)

    @property
    def next_at(self) -> float:
        """The earliest next planned time of any job; infinity if there are no jobs."""
        return self._heap[0][0] if self._heap else math.inf

    def due(self, now: float) -> Iterator[tuple[int, float, float, float]]:
        """
        For each job whose time has come, yield its index, the time that was expected, the newest planned
        time, and the next.

        If several of a job's times have passed, as during a suspend, the first two times differ, and the job is yielded
        only once. After the clock is set back, times come again: the store knows which of them are done.
        """
        if now < self._last_checked_at:
            self._build_heap(now)
        self._last_checked_at = now
        while self.next_at <= now:
            expected, timetable_index = self._heap[0]
            planned, following = self._timetables[timetable_index].planned_times_around(now)
            heapq.heapreplace(self._heap, (following, timetable_index))
            for job_index in self._job_indexes[self._timetables[timetable_index]]:
                yield job_index, expected, planned, following

    def _build_heap(self, now: float) -> None:
        """Build the heap of (first planned time after `now`, index of the timetable)."""
        self._heap = sorted(
            (table.planned_times_around(now)[1], index) for index, table in enumerate(self._timetables)
        )


def planned_time_before(table: Timetable, planned: float) -> float:
    """Return the last planned time before the time `planned`."""
    # `planned_times_around` returns the last planned time up to and including a moment, and the first after it. So ask
    # for a moment just before `planned`.
    return table.planned_times_around(planned - 0.5)[0]


def first_missed_time(table: Timetable, history: JobHistory) -> float:
    """Return the first planned time after the newest one that the job has reached; infinity without a plan."""
    # `due` is when the plan's slot begins, and `asked` is when a host asked for it, which can be earlier or later.
    return (
        table.planned_times_around(max(history.plan.asked, history.plan.due))[1] if history.plan else math.inf
    )


def planned_slot(schedule: str, planned: float) -> Slot:
    """Return the slot of a planned time, as a start at exactly that time would get it."""
    return slot_at(schedule, datetime.fromtimestamp(planned, UTC).astimezone())


def latest_start(pending_run: PendingRun, catch_up_s: float | None) -> float:
    """
    Return the time until which the first attempt at a slot may begin, in seconds since 1970.

    That is `catch_up_s` after its planned time (None = no limit), and at most the next planned time, whose
    slot then replaces it. A run that has only waited behind other jobs is on time, however many there are.
    """
    if catch_up_s is None:
        return pending_run.next_planned_at
    # The slot of a first attempt comes from `planned_slot`, so its `asked`, the time of the start, is its planned time.
    return min(
        pending_run.next_planned_at, pending_run.slot.asked + max(catch_up_s, ON_TIME_S + pending_run.paced_s)
    )


def needs_catch_up(slot: Slot, history: JobHistory) -> bool:
    """
    Return whether `slot`, that of the newest planned time, may still need a run when a timer starts.

    A new job has this slot as its plan, but no attempt at it. It needs no run: the time had passed before the
    job was known.
    """
    if history.plan is None or slot.due > history.plan.due:
        return True
    attempts = [run for run in history.runs if run.slot == slot.name]
    return bool(attempts) and attempts[-1].state not in (SlotState.DONE, SlotState.SKIPPED)

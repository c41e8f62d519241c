"""
The timer under `Scheduler` and ``zkcoord cron``: starts the loop of each job at its planned times.

Every host has one, and none leads: the loop decides which host does the work. One task sleeps until the next planned
time of any job. A job has a task of its own only while it takes part in a slot, so no job waits for another.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from zkcoord import AcquireTimeoutError, ConnectionLostError, ZkCoordError
from zkcoord._runtime import clock
from zkcoord._runtime.mutex import Mutex
from zkcoord._runtime.tasks import ASYNC, OneShotEvent, current, spawn
from zkcoord.errors import explain
from zkcoord.recipes._jobs.agenda import Agenda, is_owed, latest_start, planned_slot
from zkcoord.recipes._jobs.jobs_async import AsyncJob
from zkcoord.recipes._jobs.loop_async import AsyncLoop, CalledOff, TooLate
from zkcoord.recipes._jobs.slots import Slot
from zkcoord.recipes._jobs.timetable import Timetable

#: Longest sleep in seconds. A sleep neither counts a suspend nor notices a step of the time of day.
LOOK_S = 5.0

#: Seconds between the first requests of two jobs, so that many jobs do not start with as many threads.
SPREAD_S = 0.002

#: Seconds until a store is asked again that has not answered, and until a job that has got no thread gets another try.
AGAIN_S = 1.0

#: Seconds between two looks of `stop` at the jobs, and for how long it waits for those that are not working.
STOP_LOOK_S, LEAVE_S = 0.02, 1.0


class AsyncEntry:
    """
    One job of a timer. A subclass says how it is run, and where messages go.

    Args:
        job: its records.
        schedule: the checked text of its slot.
        table: its planned times.
        catch_up_s: how late its first attempt at a slot may begin; None = until the next slot is due.
    """

    def __init__(self, job: AsyncJob, schedule: str, table: Timetable, catch_up_s: float | None) -> None:
        self.job, self.schedule, self.table, self.catch_up_s = job, schedule, table, catch_up_s
        self.is_known = False  # whether the store has been told of it
        self.is_active = False  # whether it has a worker, or is about to get one
        self.due: tuple[float, float] | None = None  # the newest planned time that waits for it, and the next
        self.worker: Any = None
        self.loop: AsyncLoop | None = None

    async def take_part(self, slot: Slot, admit: Callable[[AsyncLoop], None]) -> None:
        """Run the job's loop for a slot. Give the loop to `admit` first."""
        raise NotImplementedError

    def tell(self, level: int, text: str, error: BaseException | None = None) -> None:
        """Report something about this job. `error` is one whose traceback may help."""
        raise NotImplementedError


class AsyncTimer:
    """Runs from `start` until `stop`, once."""

    def __init__(self, entries: list[AsyncEntry]) -> None:
        self._entries = entries
        self._mutex = Mutex()  # for `is_active` and `due` of the entries
        self._stopped = OneShotEvent()
        self._began = clock.wall()
        self._ticker: Any = None

    def start(self) -> None:
        self._ticker = spawn(self._tick, Agenda([one.table for one in self._entries], self._began))

    def call_off(self) -> None:
        """Begin no more work. Does not wait."""
        self._stopped.set()
        for entry in self._entries:
            if (loop := entry.loop) is not None:
                loop.call_off()

    @property
    def is_busy(self) -> bool:
        """Whether a job is working or recording its end, other than the one that asks."""
        return any(self._is_busy(one) and one.worker is not current() for one in self._entries)

    async def stop(self, timeout: float | None = None) -> bool:
        """Begin no more work, and wait for that which has begun. Return whether it has ended."""
        until = clock.deadline_in(timeout)
        self.call_off()
        if ASYNC:
            self.cancel(is_work_spared=True)
        while self.is_busy:
            if clock.now() >= until:
                return False
            await OneShotEvent().wait_until(clock.now() + STOP_LOOK_S)
        if ASYNC:
            self.cancel()
        # The others are leaving their queues. One that waits for a silent server is left behind; it begins no work.
        until = min(until, clock.now() + LEAVE_S)
        while self._others() and clock.now() < until:
            await OneShotEvent().wait_until(clock.now() + STOP_LOOK_S / 10)
        return True

    if ASYNC:

        def cancel(self, *, is_work_spared: bool = False) -> None:
            """Cancel the tasks of the jobs."""
            for entry in self._entries:
                if entry.worker not in (None, current()) and not (is_work_spared and self._is_busy(entry)):
                    entry.worker.cancel()

    def _others(self) -> list[Any]:
        workers = [self._ticker, *(one.worker for one in self._entries)]
        if ASYNC:
            return [one for one in workers if one not in (None, current()) and not one.done()]
        else:
            return [one for one in workers if one not in (None, current()) and one.is_alive()]

    @staticmethod
    def _is_busy(entry: AsyncEntry) -> bool:
        loop = entry.loop
        return loop is not None and loop.is_busy

    async def _tick(self, agenda: Agenda) -> None:
        waiting = self._entries[::-1]  # for a worker, the first one last
        while True:
            for number, planned, following in agenda.due(clock.wall()):
                if not self._wake(self._entries[number], (planned, following)):
                    waiting.append(self._entries[number])
            pause_s = LOOK_S
            if waiting:
                pause_s = AGAIN_S
                if self._wake(waiting[-1], None):
                    pause_s = SPREAD_S
                    waiting.pop()
            if await self._stopped.wait_until(clock.now() + min(pause_s, agenda.next_at - clock.wall())):
                return

    def _wake(self, entry: AsyncEntry, due: tuple[float, float] | None) -> bool:
        """Give a job its newest planned time, and a worker unless it has one. False if there is no thread for that."""
        with self._mutex:
            entry.due = due or entry.due
            if entry.is_active or (entry.is_known and entry.due is None):
                return True
            try:
                entry.is_active = True
                entry.worker = spawn(self._work, entry)
            except RuntimeError as error:
                entry.is_active = False
                entry.tell(logging.WARNING, f"cannot start yet: {error}")
            return entry.is_active

    async def _work(self, entry: AsyncEntry) -> None:
        """Take part in a job's slots until none is due."""
        try:
            if not entry.is_known:
                await self._announce(entry)
            while due := self._take_due(entry):
                await self._take_part(entry, *due)
        except BaseException:
            entry.is_active = False
            raise

    def _take_due(self, entry: AsyncEntry) -> tuple[float, float] | None:
        with self._mutex:
            due, entry.due = None if self._stopped.is_set() else entry.due, None
            if due is None:
                entry.is_active, entry.worker = False, None
            return due

    async def _announce(self, entry: AsyncEntry) -> None:
        """Make a job known, and find out whether its last planned time before the start is to be made up."""
        planned, following = entry.table.around(self._began)
        slot, has_waited = planned_slot(entry.schedule, planned), False
        while True:
            try:
                history = await entry.job.announce(slot, tell=partial(entry.tell, logging.WARNING))
                break
            except Exception as error:
                if self._stopped.is_set():  # the client may have been closed since
                    return
                # Such as another schedule. Each planned time tries again, and says so.
                if not is_outage(error):
                    entry.is_known = True
                    self._report(entry, "cannot be scheduled", error)
                    return
                if not has_waited:
                    entry.tell(logging.WARNING, f"waits for its store: {explain(error)}")
            has_waited = True
            if await self._stopped.wait_until(clock.now() + AGAIN_S):
                return
        entry.is_known = True
        if not is_owed(slot, history):
            return
        if entry.catch_up_s is not None and self._began > planned + entry.catch_up_s:
            if not any(run.slot == slot.name for run in history.runs):
                entry.tell(logging.WARNING, f"{slot.name} is not made up: it is too late for that")
            return
        with self._mutex:
            entry.due = entry.due or (planned, following)

    async def _take_part(self, entry: AsyncEntry, planned: float, following: float) -> None:
        slot = planned_slot(entry.schedule, planned)
        latest = latest_start(planned, following, entry.catch_up_s)

        def admit(loop: AsyncLoop) -> None:
            loop.latest_start, loop.has_caller, entry.loop = latest, False, loop
            if self._stopped.is_set():
                loop.call_off()

        while True:
            try:
                return await entry.take_part(slot, admit)
            except CalledOff:
                return
            except TooLate:
                entry.tell(logging.WARNING, f"{slot.name} is not made up: it is too late for that")
                return
            except (Exception, SystemExit) as error:
                # The job's own time limit may have ended its wait, for another host or for the store.
                has_only_waited = not (entry.loop and entry.loop.has_worked)
                if has_only_waited and isinstance(error, AcquireTimeoutError):
                    return
                if not (has_only_waited and is_outage(error) and clock.wall() < latest):
                    self._report(entry, f"{slot.name} has failed on this host", error)
                    return
            finally:
                entry.loop = None
            if await self._stopped.wait_until(clock.now() + AGAIN_S):
                return

    @staticmethod
    def _report(entry: AsyncEntry, what: str, error: BaseException) -> None:
        if isinstance(error, ZkCoordError):
            entry.tell(logging.ERROR, f"{what}: {explain(error)}")
        else:
            entry.tell(logging.ERROR, what, error)


def is_outage(error: BaseException) -> bool:
    return isinstance(error, ZkCoordError) and (
        isinstance(error, ConnectionLostError) or error.is_passing_refusal
    )

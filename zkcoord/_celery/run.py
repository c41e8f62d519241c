"""
With "end", a run keeps its place only while its process renews it. So the place of a killed worker ends soon.

One thread makes all renewals of a process. Late releases have another, since they may wait for long.
"""

import os
from contextlib import suppress

from zkcoord._celery.place import TaskPlace
from zkcoord._runtime import clock, signals, threads
from zkcoord._runtime.deadline import Deadline
from zkcoord._runtime.log import get_logger
from zkcoord._stores.choose import import_store
from zkcoord.errors import ZkCoordError
from zkcoord.recipes import Reservation
from zkcoord.recipes._reservation.records import Records

log = get_logger("celery")

#: The ttl that marks the place of a run. Stored.
RUN_MS = 30_125

#: How long such a place surely lasts, and the seconds between its renewals.
_SURE_S, _RENEW_S = 30.0, 10.0

#: A renewal may wait for its share of those seconds, so that a dead node of the store costs no other run its place.
#: But it may wait at least so long.
_LEAST_S = 1.0

#: The runs to renew, by process: a forked child needs its own thread.
_runs: dict[int, set[Run]] = {}


class Run:
    """Keeps `place` from `begin` until `end`, for `ttl_s` at most."""

    def __init__(self, place: TaskPlace, ttl_s: float) -> None:
        self.place = place
        self.due_at = clock.now() + _RENEW_S
        self._until = Deadline(ttl_s)
        self._sure: Deadline | None = None  # until the first write, the place is the sender's
        self._runs: set[Run] = set()

    def begin(self) -> None:
        self._runs = _runs_of_process()
        self._runs.add(self)
        with self.place.logging("unique.not_renewed"):
            self.renew(self.place.timeout_s)

    def end(self) -> None:
        self._runs.discard(self)

    def renew(self, timeout_s: float) -> None:
        """Take the place only if it may have run out. Otherwise an operator has freed it, or a retry has it."""
        self.due_at, sure, place = clock.now() + _RENEW_S, Deadline(_SURE_S), self.place
        if not (ttl_s := self._until.within(RUN_MS / 1000).limit_s):
            return self.end()
        mark = RUN_MS if self._sure else None
        has_place = Records(None, place.path).renew(place.id, ttl_s, timeout_s, if_ttl_ms=mark) is not None
        if not has_place and self in self._runs:
            has_place = (self._sure is None or self._sure.is_over) and self._take(ttl_s)
            if not has_place:
                log.warning("unique.runs_without_place", path=place.path, task_id=place.id)
        self._sure = sure
        if not has_place or ttl_s < RUN_MS / 1000:
            self.end()

    def _take(self, ttl_s: float) -> bool:
        place = self.place
        if self._sure:
            log.warning("unique.renewed_late", path=place.path, task_id=place.id)
        is_taken = Reservation(place.path).try_acquire(place.id, ttl=ttl_s) is not None
        if is_taken and self not in self._runs:  # its own release may have come too early
            place.release_by(Deadline(place.timeout_s))
        return is_taken


def _runs_of_process() -> set[Run]:
    runs: set[Run] = set()
    if (first := _runs.setdefault(os.getpid(), runs)) is runs:
        try:
            with suppress(ZkCoordError):  # the run's first write logs it
                import_store(None)
            threads.spawn(signals.restarting, lambda: _renew_all(runs))
        except BaseException:
            del _runs[os.getpid()]  # the next run tries again
            raise
    return first


def _renew_all(runs: set[Run]) -> None:
    """A run that begins during a sleep is not due before its end."""
    threads.name_current("zkcoord-background-unique-runs")
    while True:
        due_at = min((one.due_at for one in runs.copy()), default=clock.now() + _RENEW_S)
        clock.sleep(max(0.0, due_at - clock.now()))
        for run in sorted(runs.copy(), key=lambda one: one.due_at):
            if run in runs and run.due_at <= clock.now():
                with run.place.logging("unique.not_renewed", Exception):  # other runs need the thread
                    run.renew(max(_LEAST_S, _RENEW_S / max(len(runs), 1)))

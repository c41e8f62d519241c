"""
Renews the place of a unique Celery task while it runs, for ``unique_until="end"``.

A *place* is the entry in the store that shows that a task is queued or running, so that no duplicate is sent. It is
held under the task's id, and expires after its *ttl*. The sender gives it a long ttl. A *run*, which is one execution
on a worker, shortens that, and keeps the place only while its process renews it. So the place of a killed worker
expires soon. The *time limit* is the task's ``unique_ttl``. After it, the run goes on, but without a place.

Each run has its own thread for that, so that no renewal waits for another. A renewal can be slow: the store may be
distant, one of its nodes may be dead, and a busy gevent worker needs a round of its event loop for each reply. The
thread starts with the run, since a later start would need such a round too.
"""

from contextlib import suppress

from zkcoord._celery.place import TaskPlace
from zkcoord._runtime import clock, signals, threads
from zkcoord._runtime.deadline import Deadline
from zkcoord._runtime.log import get_logger
from zkcoord._stores.choose import import_store
from zkcoord.errors import ZkCoordError
from zkcoord.recipes import Reservation
from zkcoord.recipes._reservation.records import ReservationRecords

log = get_logger("celery")

#: The ttl that a run gives its place, or less if its time limit is near. It is stored with the place, where it marks
#: that as a running task's. So other processes depend on this value.
RUN_TTL_MS = 30_125

#: Seconds for which such a place surely lasts after a renewal has begun.
_MIN_LIFETIME_S = 30.0
#: Seconds between renewals.
_RENEWAL_INTERVAL_S = 10.0


class PlaceRenewal:
    """
    Renews `place` for one run, whose time limit is `ttl_s`.

    The worker calls `begin` just before the task. It calls `end` after the task, or earlier if the task sends its own
    retry, which has the same id and takes the place over.
    """

    def __init__(self, place: TaskPlace, ttl_s: float) -> None:
        self.place = place
        self._due_at = clock.now() + _RENEWAL_INTERVAL_S
        self._run_deadline = Deadline(ttl_s)
        # Until when the place surely lasts. None before the first renewal, while the place is still the sender's.
        self._valid_until: Deadline | None = None
        self._ended = threads.OneShotEvent()

    def begin(self) -> None:
        """
        Start the renewing thread, and then shorten the sender's place to that of a run.

        The thread comes first, so that no place is shortened that nobody renews. If no thread can start, this raises,
        and the run keeps the sender's long place. Celery logs the error, and runs the task.
        """
        with suppress(ZkCoordError):  # the first renewal logs the error
            # Import the modules of the default store (None) before the new thread needs them.
            import_store(None)
        # Under gevent, `run_restarting` calls the function again if a signal handler's exception has ended it.
        threads.spawn(signals.run_restarting, self._renew_until_end)
        # `logging_errors` swallows a `ZkCoordError`, or the given class of errors, and logs it under this name.
        with self.place.logging_errors("unique.not_renewed"):
            self._renew(self.place.timeout_s)

    def end(self) -> None:
        """Stop the renewals, and with them their thread. The place stays."""
        self._ended.set()

    def _renew_until_end(self) -> None:
        threads.name_current("zkcoord-background-unique-run")
        while not self._ended.wait_until(self._due_at):
            self._due_at = clock.now() + _RENEWAL_INTERVAL_S
            with self.place.logging_errors("unique.not_renewed", Exception):  # the next renewal may succeed
                self._renew(_RENEWAL_INTERVAL_S)

    def _renew(self, timeout_s: float) -> None:
        """
        Renew the place once: for `RUN_TTL_MS`, or for what is left of the time limit if that is less.

        The first renewal accepts the place with any ttl, since the sender has written it. Later ones require
        `RUN_TTL_MS`, since another ttl shows that somebody else has written it, such as the task's retry. If the place
        is missing or has such a ttl, there are three cases:

        - The run has ended meanwhile, and needs no place.
        - The place may have expired: in the broker's queue before the first renewal, or because renewals were late. It
          is acquired again, if it is free.
        - It cannot have expired, so an operator has released it, or a retry has it now. It is left alone.

        The renewals stop once the run has no place, or once the place lasts until the time limit.
        """
        place = self.place
        valid_until = Deadline(_MIN_LIFETIME_S)
        # `limit_s` is that new ttl, and is 0 after the time limit.
        if not (ttl_s := self._run_deadline.within(RUN_TTL_MS / 1000).limit_s):
            return self.end()
        expected_ttl_ms = RUN_TTL_MS if self._valid_until else None
        # `renew` returns None if the place is missing, or has another ttl than expected.
        has_place = (
            ReservationRecords(None, place.path).renew(place.id, ttl_s, timeout_s, if_ttl_ms=expected_ttl_ms)
            is not None
        )
        if not has_place and not self._ended.is_set():
            has_place = (self._valid_until is None or self._valid_until.is_over) and self._try_acquire(ttl_s)
            if not has_place:
                log.warning("unique.runs_without_place", path=place.path, task_id=place.id)
        self._valid_until = valid_until
        if not has_place or ttl_s < RUN_TTL_MS / 1000:
            self.end()

    def _try_acquire(self, ttl_s: float) -> bool:
        """Try to acquire the missing place for `ttl_s`, without waiting. Return whether that has succeeded."""
        place = self.place
        if self._valid_until:
            log.warning("unique.renewed_late", path=place.path, task_id=place.id)
        is_acquired = Reservation(place.path).try_acquire(place.id, ttl=ttl_s) is not None
        # If the run has ended meanwhile, its own release may have come before this acquire.
        if is_acquired and self._ended.is_set():
            place.release_by(Deadline(place.timeout_s))
        return is_acquired

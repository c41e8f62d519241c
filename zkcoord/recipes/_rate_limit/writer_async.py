"""
The writer of a rate limit: it reads and writes the store for all calls of one process, or of one event loop.

It works in *rounds*. A round reads the records, plans the calls by the `rule`, and stores the plan with at most one
compare-and-set. Only then does it tell the calls. A writer that loses the race for that write begins a new round.
"""

import os
from itertools import islice
from math import ceil, inf

from zkcoord import AcquireTimeoutError, ConfigError, ConnectionLostError, GrantLostError
from zkcoord._lock.reservation_records import RecordsSnapshot
from zkcoord._lock.store_async import AsyncReservationStore
from zkcoord._runtime import clock, signals
from zkcoord._runtime.deadline import Deadline
from zkcoord._runtime.tasks import OneShotEvent
from zkcoord._stores.zookeeper.znodes.waits_async import backoff_async
from zkcoord.recipes._rate_limit.call import Booking, Call
from zkcoord.recipes._rate_limit.events import log_contention, log_outage
from zkcoord.recipes._rate_limit.record import QUIET_REQUEST, RATE_RECORD, Snapshot, WindowRule
from zkcoord.recipes._rate_limit.rule import MAX_READ_GAP_MS, Plan
from zkcoord.recipes._rate_limit.shared_worker_async import AsyncSharedWorker
from zkcoord.recipes._reservation.acquire_async import sweep_sometimes_async
from zkcoord.recipes._reservation.places import encode_place, new_queue_owner, new_start
from zkcoord.recipes.errors import RateLimitError

#: The store has at least this many seconds to answer, also if a call's timeout is shorter.
_MIN_ANSWER_S = 3.0

#: The longest sleep between two rounds, in seconds.
MAX_SLEEP_S = MAX_READ_GAP_MS / 1000

#: While a window is full, new calls gather for half of the wait, but at most this many seconds, to share a round.
_MAX_GATHER_S = 0.25

#: A writer that has lost every race for this many seconds writes a quiet request: one on a slow link would never win.
_MAX_RACE_S = 0.5

#: A write that takes this many seconds longer than its read would make its calls late, unless the server dates it late.
_SLOW_WRITE_S = 0.2

#: Each failure to get the queue lock lengthens the next wait for it by this many seconds.
_QUEUE_LOCK_STEP_S = 0.25

#: An outage is logged when this many rounds in a row have failed. A try has ended by then, with an error of its own.
_LOGGED_OUTAGE = 2

#: A round deletes at most this many expired records of its path.
_MAX_DELETES = 4

#: Tells this process from one with the same id on another host.
_PROCESS_TAG = os.urandom(6).hex()

_CONTENDED = "too many other processes write its record"


class AsyncWriter(AsyncSharedWorker):
    """
    Gives each call a booking or an error. It refuses a call in the first round that ends after the call's timeout.

    Attributes:
        answer_s: how long the store may take to answer.
    """

    def __init__(self, store: AsyncReservationStore, path: str) -> None:
        super().__init__((store.destination, path), f"zkcoord-rate {path}")
        self.answer_s = max(_MIN_ANSWER_S, store.request_timeout_s)
        self._store = store
        self._path = path
        # The next writer has the same name, and so replaces this one's claim.
        self._owner = f"{_PROCESS_TAG}-{hash(self._key) % 2**32:08x}"
        self._waiting_since_ms: int | None = None
        self._queued_windows: set[tuple[WindowRule, ...]] = set()
        self._outages = 0  # rounds in a row that the store has not answered
        self._lost_races = 0  # in a row
        self._request_quiet_at = inf

    def announce(self, call: Call) -> None:
        """Begin a round for a call that has joined, unless it only queues behind another."""
        if call.windows not in self._queued_windows:
            self.wake()

    def hand_on(self, booking: Booking) -> None:
        """
        Give a booking whose call has ended to the first call that can use it.

        In an overload, the oldest calls are the next both to be booked and to be cancelled, so hardly any would start.
        """
        for call in list(self._calls):
            if call.can_use(booking) and self._finish(call, booking):
                return

    def _finish(self, call: Call, outcome: Booking | Exception) -> bool:
        """Give a call its outcome. Return False if it has left."""
        if not self.leave(call):
            return False
        call.outcome = outcome
        call.wake()
        return True

    async def _serve(self) -> None:
        self._queued_windows = set()
        # A call that joins during the read waits for the next round: it may have just written a pause.
        calls = list(self._calls)
        if not calls:
            return
        try:
            await self._run_round(calls)
            self._outages = 0
        except Exception as error:
            signals.forward_to_main_greenlet(error)
            await self._on_error(calls, error)

    async def _run_round(self, calls: list[Call]) -> None:
        """Read, plan and write. Then sleep until the next round is due."""
        began_at = clock.now()
        survey = await self._store.read_records("renew", self._request_deadline())
        read_at = clock.now()
        snapshot = Snapshot(survey)
        if snapshot.stored is None:
            await self._create_record(calls)
            return
        quiet_request = snapshot.quiet_request
        if quiet_request is not None and self._owner not in quiet_request.path:
            self._mark_heard(calls, _CONTENDED)
            self._request_quiet_at = inf  # if all writers are slow, they must not all request quiet
            await _sleep_async(read_at + min(quiet_request.remaining or 0.0, MAX_SLEEP_S))
            return
        if not self._lost_races:
            await self._delete_expired(survey, snapshot.path)

        plan = Plan(snapshot, self._owner, self._waiting_since_ms)
        planned_at = clock.now()
        start_ms_by_call: dict[Call, int] = {}
        for call in calls:
            if call in self._calls:
                start_ms = plan.book(call.needs, latest_ms=max(0.0, call.deadline_at - planned_at) * 1000)
                if start_ms is not None:
                    start_ms_by_call[call] = start_ms
        moved_ms = plan.advance(int((clock.now() - read_at) * 1000))

        data = plan.data()
        sent_at = clock.now()
        if data and not await self._store.put(snapshot.path, snapshot.stored, data, self._request_deadline()):
            self._mark_heard(calls, _CONTENDED)
            await self._on_lost_race(began_at)
            return
        answered_at = clock.now()
        self._lost_races = 0
        self._request_quiet_at = inf
        self._waiting_since_ms = plan.waiting_since_ms
        self._queued_windows = plan.queued_windows
        self._mark_heard(calls, "")

        # A write that takes as long as the read is not late.
        expected_at = min(answered_at, sent_at + read_at - began_at)
        if data and start_ms_by_call and answered_at - expected_at > _SLOW_WRITE_S:
            expected_at = min(answered_at, max(expected_at, await self._time_of_write(data)))
        for call, start_ms in start_ms_by_call.items():
            delay_s = (start_ms - moved_ms) / 1000
            booking = Booking(call.needs, answered_at + delay_s, expected_at + delay_s)
            if not self._finish(call, booking):
                self.hand_on(booking)
        for call in calls:
            if call.deadline_at <= planned_at and call in self._calls:
                self._finish(call, self._refusal(call, plan, read_at))

        next_round_at = read_at + plan.next_read_ms / 1000
        gather_s = min(plan.longest_wait_ms / 1000 / 2, _MAX_GATHER_S)
        await _sleep_async(min(read_at + gather_s, next_round_at))
        await self._wakeup.wait_until(next_round_at)

    async def _time_of_write(self, data: bytes) -> float:
        """
        Read when the server has dated a slow write: one that has waited there, as for a busy SQLite file, is fresh.

        Return ``-inf`` if the record no longer tells, or if a pause may have begun during the write.
        """
        asked_at = clock.now()
        survey = await self._store.read_records("renew", self._request_deadline())
        snapshot = Snapshot(survey)
        if snapshot.stored is None or snapshot.stored.data != data or snapshot.pause is not None:
            return -inf
        age_ms = survey.now_ms - snapshot.stored.changed_ms
        return asked_at - age_ms / 1000 if age_ms >= 0 else -inf

    def _request_deadline(self) -> Deadline:
        """Allow more time after each failure, since the store may only be slow."""
        return Deadline(self.answer_s * min(1 + self._outages, 4))

    def _mark_heard(self, calls: list[Call], obstacle: str) -> None:
        heard_at = clock.now()
        for call in calls:
            call.heard_at = heard_at
            call.obstacle = obstacle
            call.outage = None

    def _refusal(self, call: Call, plan: Plan, read_at: float) -> RateLimitError:
        reason, room_ms = plan.refusal(call.needs)
        if room_ms == inf:  # a pause without an end
            retry_after = call.windows[0].per_ms / 1000
        else:
            retry_after = max(0.0, read_at + room_ms / 1000 - clock.now())
        return RateLimitError(self._path, call.timeout_s, retry_after, reason)

    async def _on_error(self, calls: list[Call], error: Exception) -> None:
        """Wait out an outage; each call decides how long it bears one. End the calls with any other error."""
        is_outage = isinstance(error, ConnectionLostError) and not isinstance(error, ConfigError)
        if not is_outage or self._store.is_closed:
            for call in calls:
                self._finish(call, error)
            return
        for call in list(self._calls):
            call.outage = error
        self._outages += 1
        if self._outages == _LOGGED_OUTAGE and self._calls:
            log_outage(self._path, error)
        if self._calls:
            await backoff_async(self._outages)

    async def _on_lost_race(self, began_at: float) -> None:
        self._lost_races += 1
        self._request_quiet_at = min(self._request_quiet_at, clock.now() + _MAX_RACE_S)
        if clock.now() < self._request_quiet_at:
            await backoff_async(self._lost_races)
            return
        self._request_quiet_at = inf
        quiet_s = min(
            1.5 * (clock.now() - began_at), MAX_SLEEP_S
        )  # for the reply to this write, and one round
        path = f"{self._path}{QUIET_REQUEST}{self._owner}-{os.urandom(6).hex()}"
        data = encode_place(path, ceil(quiet_s * 1000) + 1, new_start(), token=2, places=1)
        await self._store.put(path, None, data, self._request_deadline())
        log_contention(self._path, self._lost_races)

    async def _delete_expired(self, survey: RecordsSnapshot, rate_record: str) -> None:
        """Delete some expired pauses, quiet requests and starts of release 2.3.0."""
        for path in islice(survey.expired().keys() - {rate_record}, _MAX_DELETES):
            await self._store.remove(path, survey.records[path], self._request_deadline())

    async def _create_record(self, calls: list[Call]) -> None:
        """
        Add an empty rate record, as a reservation adds a place: under its queue lock, and named by that lock's token.

        The lock excludes a caller of release 2.3.0 that has counted and not yet written. The new name matters on
        ZooKeeper, where a record that is created again has its first version again: a late write could match that.
        """
        await sweep_sometimes_async(self._store, min(call.timeout_s for call in calls))
        wait_s = min(
            _QUEUE_LOCK_STEP_S * self._lost_races, MAX_SLEEP_S
        )  # another process may add it meanwhile
        deadline = self._request_deadline()
        try:
            async with self._store.lock(
                answer_by=deadline, timeout=wait_s, owner=new_queue_owner(1)
            ) as grant:
                snapshot = Snapshot(await self._store.read_records("take", self._request_deadline()))
                if snapshot.stored is None:
                    path = f"{self._path}{RATE_RECORD}{grant.token}"
                    data = snapshot.encode([], [], calls[0].windows)
                    await self._store.add(grant, path, data, self._request_deadline())
        except AcquireTimeoutError, GrantLostError:
            self._mark_heard(calls, "a caller ahead is slow, or has died")
            self._lost_races += 1
            await backoff_async(self._lost_races)
        else:
            self._mark_heard(calls, "")


async def _sleep_async(until: float) -> None:
    if until > clock.now():
        await OneShotEvent().wait_until(until)

"""
The records of a job that runs once for each slot. `recipes._jobs.slots` has the rules, without I/O.

`recipes.run_once`, `recipes.scheduled` and ``zkcoord run --slot`` call ``ask``, wait for the lock, call ``begin``, do
the work, and call ``end``.
"""

import logging
import os
import random
import shlex
import socket
import uuid
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from itertools import count
from typing import Any, cast

from zkcoord import (
    AlreadyHeldError,
    AsyncGrant,
    AsyncZkGrant,
    ConfigError,
    ConnectionLostError,
    GrantLostError,
    ZkCoordError,
    quote,
    unquote,
    znodes,
)
from zkcoord._lock.records import Stored
from zkcoord._lock.store_async import AsyncStore, AsyncStoreLock
from zkcoord._runtime import clock
from zkcoord._runtime.checks import check_result
from zkcoord._runtime.tasks import (
    current,
)
from zkcoord._zk_locks.store_async import check_store, store_for_async
from zkcoord.recipes._jobs import slots as rules
from zkcoord.recipes._jobs.endings import is_interruption, is_success, summary
from zkcoord.recipes._jobs.old_slots_async import (
    CONVERTED,
    convert_async,
    listed,
)
from zkcoord.recipes._jobs.slot_names import ADVICE, warn
from zkcoord.recipes._jobs.slots import LEAVE_S, SLOT_PREFIX, Attempt, History, Slot, State
from zkcoord.recipes._record_after_loss_async import commit_late_async
from zkcoord.recipes.errors import SlotFailedError
from zkcoord.znodes import DEFAULT_TIMEOUT_S, Client, Deadline, Record, check_path

log: logging.Logger = logging.getLogger("zkcoord.recipes.jobs")
_once_log = logging.getLogger("zkcoord.recipes.scheduled")

#: Seconds until a slot is forgotten, unless the caller says otherwise.
REMEMBER_S = 30 * 86_400.0

#: How many random slots each run checks, to delete old ones. Each run adds only one.
_LOOKED_AT = 16

#: If a job is stuck and has more slots than this, hosts delete old ones without the lock.
_CROWDED = 200

#: Time limit for that in seconds. The next run continues.
_FORGET_S = 2.0

#: How long the record of a failure waits for a server that refuses it, in seconds. Without it, the attempt has died.
_FAILED_S = 5.0

#: Least seconds for the first reads under the lock, even if `timeout` is almost over.
MOMENT_S = 1.0


@dataclass(frozen=True, slots=True)
class Turn:
    """The next step for a slot, once the lock is held."""

    slot: Slot
    state: (
        State  # RUNNING = do the work now, then call `end`. Else how the slot ended: there is nothing to do
    )
    number: int = 0  # of the attempt, from 1
    is_last: bool = False  # whether this is the last attempt, even if it fails
    history: History = field(default_factory=History)  # the job's last attempts, with this one
    began: float = field(default_factory=lambda: clock.now())  # noqa: PLW0108 (tests replace it)
    writes: dict[str, bytes] = field(default_factory=dict)  # the data that `begin` has written, by path
    before: object = None  # the label, host and pid of the attempt before this one, if it died


class AsyncJob:
    """
    The job at `path`.

    Args:
        path: the job's znode.
        client: a `Coordinator`, a started `KazooClient`, or the URL of Redis or a database; None = the default.
        attempts: give up on a slot after this many; None = never.
        is_newest_only: if several slots wait for a long run, run only the newest.
        remember: seconds until a slot is forgotten; None = never.
    """

    #: Paths of some slots, which the next `begin` deletes if they are old. Pickles of releases do not have it.
    _sample: tuple[str, ...] = ()

    def __init__(
        self,
        path: str,
        client: object = None,
        *,
        attempts: int | None = None,
        is_newest_only: bool = False,
        remember: float | None = REMEMBER_S,
    ) -> None:
        self.path: str = check_path(path)
        self.lock_path: str = f"{self.path}/lock"
        check_store(client)
        self.client = client
        self._attempts = attempts
        self._is_newest_only = is_newest_only
        self._remember_s = remember
        self._record = Record(self.path, rules.RECIPE)
        self._is_made = False

    @property
    def store(self) -> AsyncStore:
        """Where its lock and its records are."""
        return store_for_async(self.client, self.lock_path, is_job=True)

    def deadline(self, timeout: float | None) -> Deadline:
        """Return the deadline of a call. 0 means one try, and leaves time for the server's answer."""
        return Deadline(self.store.try_s if timeout == 0 else timeout)

    def lock(self, slot: Slot | None = None, **options: Any) -> AsyncStoreLock:
        """Return the job's lock, with these options. With a slot, other hosts can see which slot this one waits for."""
        owner = rules.owner_of(slot, uuid.uuid4().hex) if slot and self._is_newest_only else None
        return self.store.lock(reentrant=False, owner=owner, **options)

    async def make(self, *, timeout: float | Deadline | None = DEFAULT_TIMEOUT_S) -> None:
        """Create the job's znode, or check it. (If the lock created it, it would also delete it.)"""
        if not self._is_made:
            own = "lock*", f"{SLOT_PREFIX}*"  # they may exist already, if somebody has deleted the job
            await self.store.make(self._record, own, Deadline.of(timeout))
            self._is_made = True

    async def ask(
        self,
        slot: Slot,
        *,
        again: bool = False,
        tell: Callable[[str], None] = warn,
        timeout: float | Deadline | None = DEFAULT_TIMEOUT_S,
    ) -> State | None:
        """
        Record that a slot is due, and return how it ended. None = it has not: wait for the lock, then call `begin`.

        `again` says that this host has asked before. If the slot's znode is gone now, it was forgotten while this host
        was suspended. The slot may be done, so it is skipped. `tell` gets warnings.

        Raises:
            ConfigError: the job has another schedule.
            SlotFailedError: the slot had failed for good long before this start.
        """
        deadline = Deadline.of(timeout)
        job, found = await self._read(slot, deadline)
        history = self._history(job)
        if not again and (doubt := rules.check_schedule(self.path, slot, history)):
            tell(doubt)
        fields = (self._record.decode(found.data) if found else None) or {}
        if slot.is_forced:
            return None
        if found is None:
            if again:
                return State.SKIPPED
            await self._create(slot.name, history, deadline)
        elif (ended := rules.settled(fields, self._attempts)) is not None:
            if not again:
                at = fields.get("at")
                self._check_late(slot, ended, at if isinstance(at, int) else found.changed_ms / 1000, tell)
            return ended
        if job and not again and not fields.get("attempt") and self._remember_s is not None:
            with suppress(ZkCoordError):
                await self._find_old(slot, history, deadline.within(_FORGET_S))
        return None

    async def begin(
        self,
        grant: AsyncGrant,
        slot: Slot,
        *,
        label: str | None = None,
        timeout: float | Deadline | None = DEFAULT_TIMEOUT_S,
    ) -> Turn:
        """
        Begin an attempt at a slot, if it still needs one. Call this while holding the lock.

        After a `GrantLostError`, this may count as an attempt. After a `ConnectionLostError`, none was begun: `timeout`
        is for the reads, and writes are repeated as long as the lock is held.
        """
        deadline = Deadline.of(timeout)
        sample, self._sample = self._sample, ()
        try:
            job, found, *others = await self._read(slot, deadline, *sample)
        except ConfigError:  # an old slot that may not be read must not stop the job
            job, found, *others = await self._read(slot, deadline)
        history = self._history(job)
        if found is None:
            if self._is_newest_only:
                return Turn(slot, State.SKIPPED)
            await self._create(slot.name, history, deadline)
            return await self.begin(grant, slot, label=label, timeout=deadline.at_least(MOMENT_S))
        fields = self._record.decode(found.data) or {}
        ended = rules.settled(fields, self._attempts)
        if ended is not None and not slot.is_forced:
            return Turn(slot, ended)
        if listed(self._record, job) is not None:
            assert isinstance(grant, AsyncZkGrant), "the first release knew no other store"
            await convert_async(self._record, grant, cast("Client", self.client), deadline.at_least(MOMENT_S))
            return await self.begin(grant, slot, label=label, timeout=deadline.at_least(MOMENT_S))
        rules.check_schedule(self.path, slot, history)
        number, state = rules.next_attempt(fields, None if slot.is_forced else self._attempts), State.RUNNING
        if number is None:
            number, state, history = self._attempts or 0, State.DIED, history.closed()
        elif self._is_newest_only and rules.is_blocked(slot, fields, history):
            owners = [member.owner for member in await self.lock().queue(timeout=deadline.limited())]
            if rules.is_newer_waiting(slot, owners):
                number, state = 0, State.SKIPPED
        if self._is_newest_only and not self.store.is_zookeeper and rules.is_overtaken(slot, fields, history):
            number, state = 0, State.SKIPPED
        if state is not State.DIED:
            host, now = socket.gethostname(), round(clock.wall(), 3)
            run = Attempt(slot.name, slot.due, slot.asked, number, state, host, now)
            history = history.add(run, slot.every, slot.plan)
        holder = {"label": label, "host": socket.gethostname(), "pid": os.getpid()}
        writes = self._writes(
            slot, State.FAILED if state is State.DIED else state, number, history, holder=holder
        )
        old = self._old(slot, history, found, dict(zip(sample, others, strict=False)))
        await self._write(grant, writes, deadline, old)
        is_last = slot.is_forced or number == self._attempts
        return Turn(slot, state, number, is_last, history, writes=writes, before=fields.get("holder"))

    async def end(
        self,
        grant: AsyncGrant,
        turn: Turn,
        state: State,
        error: str | None = None,
        *,
        timeout: float | None = None,
    ) -> None:
        """
        Write how an attempt ended, before leaving the lock. `GrantLostError`: it may count as died.

        Finished work is also recorded after a loss, if nobody else has had the lock. Not so if the work has seen the
        loss, since it may have returned early.

        While the server refuses for now, finished work waits for `timeout`, None = as long as the lock is held.
        A failure waits only briefly. Then `ConnectionLostError` is raised.
        """
        values, is_whole = self._ended(turn, state, error), state is State.DONE and grant._end_work()
        try:
            await self._write(grant, values, Deadline(timeout if state is State.DONE else _FAILED_S))
        except GrantLostError:
            late = partial(self.store.write_late, grant, values)
            if not (is_whole and await commit_late_async(late, Deadline(timeout))):
                raise

    async def interrupt(self, grant: AsyncGrant, turn: Turn, error: BaseException) -> None:
        """Record that an attempt was stopped from outside, if a server answers at once. Else it counts as died."""
        if not isinstance(error, GeneratorExit):  # a caller that is being closed may not wait
            with suppress(ZkCoordError):
                await self.store.write(grant, self._ended(turn, State.FAILED, summary(error)), (), MOMENT_S)

    async def leave(self, slot: Slot, seconds: float) -> None:
        """Let other hosts try a slot: wait until it has ended, at most `seconds`."""
        deadline, tries = Deadline(seconds), 0
        with suppress(ConnectionLostError):
            while not deadline.is_over and await self.ask(slot, again=True, timeout=deadline) is None:
                tries += 1
                await znodes.backoff_async(tries, timeout=deadline)

    async def end_late(self, turn: Turn, timeout: float | None) -> None:
        """Mark a slot as done after the lock was lost, unless another attempt has begun since."""
        # Wait a while even if `timeout` is short: the work is done, and should not be repeated.
        deadline = Deadline(None if timeout is None else max(timeout, DEFAULT_TIMEOUT_S))
        left = self._ended(turn, State.DONE, None)
        while left and not deadline.is_over:
            path = next(iter(left))  # that of the slot, then the job's
            with suppress(ConnectionLostError):  # the next read shows whether it was applied
                (found,) = await self.store.read([path], deadline)
                if found is None or found.data != turn.writes[path]:
                    del left[path]
                else:
                    await self.store.put(path, found, left[path], deadline)
        if left:
            why = "no server answered to record that: it may run again"
            log.warning("%s: slot %s is done, but %s", self.path, turn.slot.name, why)

    async def read(self, deadline: Deadline) -> History:
        """Return the job's schedule and last runs. Raises `ConfigError` if there is no such job."""
        (job,) = await self.store.read([self.path], deadline)
        fields = self._record.decode(job.data) if job else None
        if fields is None or "outcome" in fields:  # a slot has that
            raise ConfigError(f"there is no job at {self.path}: `zkcoord jobs` lists them")
        return self._history(job)

    async def reschedule(
        self, grant: AsyncGrant, schedule: str, now: datetime, deadline: Deadline
    ) -> History:
        """Change the job's schedule. Call this while holding the lock."""
        history = await self.read(deadline)
        if not history.runs:
            raise ConfigError(f"{self.path} has no schedule yet: its first run sets it")
        history, done = rules.rescheduled(history, schedule, now)
        writes = {self.path: self._record.encode(**history.fields())}
        if done is not None:
            await self._create(done, history, deadline)
            writes[self._slot_path(done)] = self._record.encode(outcome=State.DONE, attempt=1)
        await self._write(grant, writes, deadline)
        return history

    async def forget(self, timeout: float) -> None:
        """Delete the job and its slots, but nothing else below it. Raises `AcquireTimeoutError` if it is running."""
        async with self.lock(label="forget", timeout=0) as grant:
            for path in await self._slot_paths(Deadline(timeout)):
                grant.check()
                await self.store.delete(path, None, Deadline(timeout))
            await self._write(grant, {self.path: self._record.encode()}, Deadline(timeout))
        for path in (self.lock_path, self.path):  # they stay if they have children
            await self.store.delete(path, None, Deadline(timeout))

    async def _write(
        self, grant: AsyncGrant, values: dict[str, bytes], deadline: Deadline, old: Collection[str] = ()
    ) -> None:
        """
        Write data by path in one transaction, while the lock is held. Only refusals count against `deadline`.

        The first try also deletes the paths in `old`. If it fails, they are left to a later run.
        """
        if old:
            with suppress(ZkCoordError):
                return await self.store.write(grant, values, old, None)
        for tries in count(1):
            try:
                return await self.store.write(grant, values, (), None)
            except ZkCoordError as error:
                if isinstance(error, ConnectionLostError) and not error.is_passing_refusal:
                    await grant.lost.wait(0.1)
                else:
                    await znodes.wait_out_async(error, tries, timeout=deadline)

    async def _read(self, slot: Slot, deadline: Deadline, *more: str) -> list[Stored | None]:
        """Return the znodes of the job, of a slot and at `more`. If the job's is missing, it is created afterwards."""
        paths = [self.path, self._slot_path(slot.name), *more]
        job, found, *others = await self.store.read(paths, deadline)
        self._is_made = job is not None and self._record.decode(job.data) is not None
        if job is None:
            with suppress(ConnectionLostError):
                empty = self._record.encode()
                self._is_made = await self.store.put(self.path, None, empty, deadline)
        await self.make(timeout=deadline)
        if job and slot.name in (listed(self._record, job) or ()):
            found = job._replace(data=CONVERTED)
        return [job, found, *others]

    async def _create(self, name: str, history: History, deadline: Deadline) -> None:
        """Create a slot's znode, unless it exists."""
        asked = self._record.encode(outcome=State.ASKED, behind=rules.running(history))
        for tries in count(1):
            try:
                await self.store.put(self._slot_path(name), None, asked, deadline)
                return
            except ConnectionLostError as error:
                await znodes.wait_out_async(error, tries, timeout=deadline)

    def _check_late(self, slot: Slot, state: State, ended: float, tell: Callable[[str], None]) -> None:
        if not rules.is_long_after(slot, state, ended):
            return
        when = f"{datetime.fromtimestamp(max(0, ended), UTC):%Y-%m-%d %H:%M:%SZ}"
        if state is State.FAILED:
            raise SlotFailedError(
                f"not run: slot {slot.name} has failed for good at {when}, see `zkcoord jobs {shlex.quote(self.path)}`;"
                " to run it again, use `zkcoord run --again` or RunOnce.run(again=True)"
            )
        tell(f"not run: slot {slot.name!r} of {self.path} is a name, and was {state} at {when}: {ADVICE}")

    async def _slot_paths(self, deadline: Deadline) -> list[str]:
        names = await self.store.children(self.path, deadline)
        return [f"{self.path}/{name}" for name in names if name.startswith(SLOT_PREFIX)]

    async def _find_old(self, slot: Slot, history: History, deadline: Deadline) -> None:
        """Choose the slots that `begin` looks at. If no run begins any more, delete the old ones now."""
        paths = await self._slot_paths(deadline)
        self._sample = sample = tuple(random.sample(paths, min(len(paths), _LOOKED_AT)))
        if slot.every and len(paths) > _CROWDED and slot.asked > (history.overdue_at() or 0.0):
            job, this, *others = await self._read(slot, deadline, *sample)
            old = (
                self._old(slot, self._history(job), this, dict(zip(sample, others, strict=True)))
                if this
                else {}
            )
            for path, node in old.items():
                await self.store.delete(path, node, deadline)

    def _old(
        self, slot: Slot, history: History, this: Stored, others: dict[str, Stored | None]
    ) -> dict[str, Stored]:
        """Return the slots that may be forgotten. `this`, the znode of `slot`, is new: it has the servers' time."""
        in_use = [run.slot for run in (*history.runs[-1:], history.plan) if run]
        old = {}
        for path, node in others.items():
            if node is None or node.data == CONVERTED or self._record.is_newer(node.data):
                continue
            with suppress(ConfigError):  # zkcoord has not made this name
                name = unquote(path.removeprefix(f"{self.path}/{SLOT_PREFIX}"))
                kept_s = rules.remembered_s(name, slot, self._remember_s or 0.0)
                if name not in in_use and node.changed_ms < this.changed_ms - kept_s * 1000:
                    old[path] = node
        return old

    def _slot_path(self, name: str) -> str:
        return f"{self.path}/{SLOT_PREFIX}{quote(name)}"

    def _history(self, job: Stored | None) -> History:
        return rules.history_of(self._record.decode(job.data) if job else None)

    def _writes(
        self, slot: Slot, state: State, number: int, history: History, **more: object
    ) -> dict[str, bytes]:
        return {
            self._slot_path(slot.name): self._record.encode(
                outcome=state, attempt=number, at=int(clock.wall()), **more
            ),
            self.path: self._record.encode(**history.fields()),
        }

    def _ended(self, turn: Turn, state: State, error: str | None) -> dict[str, bytes]:
        history = turn.history.end(state, clock.now() - turn.began, error)
        return self._writes(turn.slot, state, turn.number, history)


async def call_async(
    job: AsyncJob,
    slot: Slot,
    function: Callable[..., Awaitable[Any]],
    label: str | None,
    attempt: str | None,
    timeout: float | None,
    working: set[tuple[str, object]],
) -> Any:
    """
    Call a function of `once` if it is this process's turn. Return when the slot has ended.

    `working` has the path and the task of each call that is in the function now.
    """
    worker = job.path, current()
    if worker in working:
        raise AlreadyHeldError(job.path, "the function calls itself, and would wait for itself to end")
    deadline, was_asked = job.deadline(timeout), False
    refusals = 0
    while True:
        turn, has_returned, value, error = None, False, None, None
        try:
            if await job.ask(slot, again=was_asked, timeout=deadline) is not None:
                return None
            was_asked = True
            patience_s = timeout and deadline.remaining()  # 0 = one try
            async with job.lock(slot, label=label, timeout=patience_s) as grant:
                turn = await job.begin(grant, slot, label=label, timeout=deadline.at_least(MOMENT_S))
                if turn.state is State.RUNNING:
                    working.add(worker)
                    try:
                        value = check_result(
                            function, await function(**{attempt: turn.number} if attempt else {})
                        )
                        has_returned = True
                    except BaseException as failure:
                        if is_interruption(failure):
                            await job.interrupt(grant, turn, failure)
                            raise
                        error, has_returned = failure, is_success(failure)
                    finally:
                        working.discard(worker)
                    if error is None or has_returned:
                        await job.end(grant, turn, State.DONE)
                    else:
                        await job.end(grant, turn, State.FAILED, summary(error))
        except (GrantLostError, ConnectionLostError):  # not the function's: `error` has that
            if has_returned and turn:
                await job.end_late(turn, timeout)
            elif deadline.is_over and error is None:
                raise
        except ZkCoordError as refusal:
            refusals += 1
            await znodes.wait_out_async(refusal, refusals, timeout=deadline)
        if turn is None:
            continue
        if turn.state is State.DIED:
            why = f"the process that made the last of {turn.number} attempts at slot {slot.name} has died"
            raise SlotFailedError(why, job.path)
        if has_returned and error is not None:  # sys.exit(0)
            raise error
        if has_returned or turn.state is not State.RUNNING:
            return value
        if error is not None:
            if turn.is_last or deadline.is_over:
                raise error
            _once_log.warning("%s: attempt %d at %s failed", job.path, turn.number, slot.name, exc_info=error)
            rest = deadline.remaining()  # keep half of it for another attempt here
            await job.leave(slot, LEAVE_S if rest is None else min(LEAVE_S, rest / 2))

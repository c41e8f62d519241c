"""
The znodes of a job that runs once for each slot. `recipes.slots` has the rules, without I/O.

`recipes.run_once`, `recipes.scheduled` and ``zkcoord run --slot`` call ``ask``, wait for the lock, call ``begin``, do
the work, and call ``end``.
"""

import difflib
import logging
import random
import re
import socket
import time
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from zkcoord import (
    AlreadyHeldError,
    AsyncZkGrant,
    AsyncZkLock,
    ConfigError,
    ConnectionLostError,
    GrantLostError,
    ZkCoordError,
    quote,
    znodes,
)
from zkcoord._runtime.checks import check_result
from zkcoord._runtime.tasks import (
    current,
)
from zkcoord.recipes import slots as rules
from zkcoord.recipes.old_slots_async import (
    CONVERTED,
    convert_async,
    listed,
)
from zkcoord.recipes.slots import LEAVE_S, SLOT_PREFIX, Attempt, History, Slot, State
from zkcoord.znodes import DEFAULT_TIMEOUT_S, Client, Deadline, Record, Znode, check_client, check_path

log: logging.Logger = logging.getLogger("zkcoord.recipes.jobs")
_once_log = logging.getLogger("zkcoord.recipes.scheduled")

#: Seconds until a slot is forgotten, unless the caller says otherwise.
REMEMBER_S = 30 * 86_400.0

#: How many random slots each run checks, to delete old ones. Each run adds only one.
_LOOKED_AT = 16

#: Time limit for that in seconds, since the lock is still held. The next run continues.
_FORGET_S = 2.0

#: How long the record of a failure waits for a server that refuses it, in seconds. Without it, the attempt has died.
_FAILED_S = 5.0

#: Least seconds for the first reads under the lock, even if `timeout` is almost over.
MOMENT_S = 1.0

_DAYS = r"((mon|tues|wednes|thurs|fri|satur|sun|to)?day|week(day|end)|(mid)?night)"

#: Names of slots that probably mean "repeat", but would run only once; and words that may have been misspelt.
_UNIT = rf"(minute|hour|dai|{_DAYS}|week|month|year)(s|ly)?"
_PERIOD = re.compile(rf"\s*@?(every\W)?(\d{{0,3}}\W?{_UNIT}|\d{{1,3}}(min|[smhdw]))\s*", re.IGNORECASE)
_PERIODS = ("minute", "minutely", "hour", "hourly", "day", "daily", "week", "weekly", "month", "monthly")

#: Maximum number of characters of a slot's name.
LONGEST_SLOT = 200


def check_slot(slot: object) -> str:
    """Check the name of a slot, and return it."""
    if not isinstance(slot, str) or not 0 < len(slot) <= LONGEST_SLOT:
        raise ConfigError(f"slot must be text of 1 to {LONGEST_SLOT} characters, not {slot!r:.80}")
    is_misspelt = slot.isalpha() and difflib.get_close_matches(slot.lower(), _PERIODS, cutoff=0.75)
    if slot not in rules.PERIODS_S and (_PERIOD.fullmatch(slot) or is_misspelt):
        raise ConfigError(
            f"slot {slot!r} would run once and never again: use minute, hour or day, or a text that changes, such as"
            " the week's number"
        )
    return slot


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
    began: float = field(default_factory=time.monotonic)
    writes: dict[str, bytes] = field(default_factory=dict)  # the data that `begin` has written, by path


class AsyncJob:
    """
    The job at `path`.

    Args:
        path: the job's znode.
        client: a `Coordinator` or a started `KazooClient`; None = the default coordinator.
        attempts: give up on a slot after this many; None = never.
        is_newest_only: if several slots wait for a long run, run only the newest.
        remember: seconds until a slot is forgotten; None = never.
    """

    def __init__(
        self,
        path: str,
        client: Client = None,
        *,
        attempts: int | None = None,
        is_newest_only: bool = False,
        remember: float | None = REMEMBER_S,
    ) -> None:
        self.path: str = check_path(path)
        self.lock_path: str = f"{self.path}/lock"
        self.client: Client = check_client(client)
        self._attempts = attempts
        self._is_newest_only = is_newest_only
        self._remember_s = remember
        self._record = Record(self.path, rules.RECIPE)
        self._is_made = False
        self.worker: object = None  # the task that runs a function of `once` now

    def lock(self, slot: Slot | None = None, **options: Any) -> AsyncZkLock:
        """Return the job's lock, with these options. With a slot, other hosts can see which slot this one waits for."""
        owner = rules.owner_of(slot, uuid.uuid4().hex) if slot and self._is_newest_only else None
        return AsyncZkLock(self.lock_path, client=self.client, reentrant=False, owner=owner, **options)

    async def make(self, *, timeout: float | Deadline | None = DEFAULT_TIMEOUT_S) -> None:
        """Create the job's znode, or check it. (If the lock created it, it would also delete it.)"""
        if not self._is_made:
            own = "lock*", f"{SLOT_PREFIX}*"  # they may exist already, if somebody has deleted the job
            await znodes.make_async(self._record, *own, client=self.client, timeout=timeout)
            self._is_made = True

    async def ask(
        self, slot: Slot, *, again: bool = False, timeout: float | Deadline | None = DEFAULT_TIMEOUT_S
    ) -> State | None:
        """
        Record that a slot is due, and return how it ended. None = it has not: wait for the lock, then call `begin`.

        `again` says that this host has asked before. If the slot's znode is gone now, it was forgotten while this host
        was suspended. The slot may be done, so it is skipped.
        """
        deadline = Deadline.of(timeout)
        await self.make(timeout=deadline)
        found = await self._slot(slot, deadline, is_new=not again)
        return rules.settled(self._record.decode(found.data), self._attempts) if found else State.SKIPPED

    async def begin(
        self, grant: AsyncZkGrant, slot: Slot, *, timeout: float | Deadline | None = DEFAULT_TIMEOUT_S
    ) -> Turn:
        """
        Begin an attempt at a slot, if it still needs one. Call this while holding the lock.

        After a `GrantLostError`, this may count as an attempt. After a `ConnectionLostError`, none was begun: `timeout`
        is for the reads, and writes are repeated as long as the lock is held.
        """
        deadline = Deadline.of(timeout)
        found = await self._slot(slot, deadline, is_new=not self._is_newest_only)
        if found is None:
            return Turn(slot, State.SKIPPED)
        fields = self._record.decode(found.data)
        ended = rules.settled(fields, self._attempts)
        if ended is not None:
            return Turn(slot, ended)
        job = await znodes.get_async(self.path, client=self.client, timeout=deadline)
        if listed(self._record, job) is not None:
            await convert_async(self._record, grant, self.client, deadline.at_least(MOMENT_S))
            return await self.begin(grant, slot, timeout=deadline.at_least(MOMENT_S))
        history = self._history(job)
        number, state = rules.next_attempt(fields, self._attempts), State.RUNNING
        if number is None:
            number, state, history = self._attempts or 0, State.DIED, history.closed()
        elif self._is_newest_only and rules.is_blocked(slot, fields, history):
            owners = [member.owner for member in await self.lock().queue(timeout=deadline.limited())]
            if rules.is_newer_waiting(slot, owners):
                number, state = 0, State.SKIPPED
        if state is not State.DIED:
            host, now = socket.gethostname(), round(time.time(), 3)
            run = Attempt(slot.name, slot.due, slot.asked, number, state, host, now)
            history = history.add(run, slot.every)
        writes = self._writes(slot, State.FAILED if state is State.DIED else state, number, history)
        await self._write(grant, writes, deadline)
        return Turn(slot, state, number, number == self._attempts, history, writes=writes)

    async def end(
        self,
        grant: AsyncZkGrant,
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
            writes = grant.transaction()
            for path, data in values.items():
                writes.set_data(path, data)
            if not (is_whole and await grant._commit_late(writes)):
                raise
        if state is State.DONE:
            await self._forget(turn.slot)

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
                found = await znodes.get_async(path, client=self.client, timeout=deadline)
                if found is None or found.data != turn.writes[path]:
                    del left[path]
                else:
                    await znodes.replace_async(path, found, left[path], client=self.client, timeout=deadline)
        if left:
            why = "no server answered to record that: it may run again"
            log.warning("%s: slot %s is done, but %s", self.path, turn.slot.name, why)

    async def _write(self, grant: AsyncZkGrant, values: dict[str, bytes], deadline: Deadline) -> None:
        """Write data by path in one transaction, while the lock is held. Only refusals count against `deadline`."""
        for tries in count(1):
            try:
                async with grant.transaction() as writes:
                    for path, data in values.items():
                        writes.set_data(path, data)
                return
            except ZkCoordError as error:
                if isinstance(error, ConnectionLostError) and not error.is_passing_refusal:
                    await grant.lost.wait(0.1)
                else:
                    await znodes.wait_out_async(error, tries, timeout=deadline)

    async def _slot(self, slot: Slot, deadline: Deadline, *, is_new: bool) -> Znode | None:
        """Return the slot's znode. If there is none and `is_new`, create it."""
        path, client = self._slot_path(slot.name), self.client
        while True:
            found = await znodes.get_async(path, client=client, timeout=deadline)
            if found is not None or not is_new:
                return found
            job = await znodes.get_async(self.path, client=client, timeout=deadline)
            if job and slot.name in (listed(self._record, job) or ()):
                return job._replace(data=CONVERTED)
            asked = self._record.encode(outcome=State.ASKED, behind=rules.running(self._history(job)))
            with suppress(ConnectionLostError):  # the next read shows whether it was applied
                await znodes.create_async(path, asked, client=client, timeout=deadline)

    async def _forget(self, slot: Slot) -> None:
        """Delete some old slots. Errors are ignored, since the job is done."""
        if self._remember_s is None:
            return
        client, deadline = self.client, Deadline(_FORGET_S)
        remember_s = min(self._remember_s, rules.REMEMBER_S.get(slot.every or "", self._remember_s))
        with suppress(ZkCoordError):
            names = await znodes.children_async(self.path, client=client, timeout=deadline) or []
            slots = [f"{self.path}/{name}" for name in names if name.startswith(SLOT_PREFIX)]
            # The slot itself was just written: its mtime is the servers' current time.
            paths = [self._slot_path(slot.name), *random.sample(slots, min(len(slots), _LOOKED_AT))]
            this, *others = await znodes.get_many_async(paths, client=client, timeout=deadline)
            for path, node in zip(paths[1:], others, strict=True):
                if node is None or node.data == CONVERTED or self._record.is_newer(node.data):
                    continue
                if this and node.stat.mtime < this.stat.mtime - remember_s * 1000:
                    await znodes.delete_async(path, client=client, timeout=deadline)

    def _slot_path(self, name: str) -> str:
        return f"{self.path}/{SLOT_PREFIX}{quote(name)}"

    def _history(self, job: Znode | None) -> History:
        return rules.history_of(self._record.decode(job.data) if job else None)

    def _writes(self, slot: Slot, state: State, number: int, history: History) -> dict[str, bytes]:
        return {
            self._slot_path(slot.name): self._record.encode(outcome=state, attempt=number),
            self.path: self._record.encode(**history.fields()),
        }

    def _ended(self, turn: Turn, state: State, error: str | None) -> dict[str, bytes]:
        history = turn.history.end(state, time.monotonic() - turn.began, error)
        return self._writes(turn.slot, state, turn.number, history)


async def call_async(
    job: AsyncJob,
    slot: Slot,
    function: Callable[..., Awaitable[Any]],
    label: str | None,
    attempt: str | None,
    timeout: float | None,
) -> Any:
    """Call a function of `once` if it is this process's turn. Return when the slot has ended."""
    if job.worker is current():
        raise AlreadyHeldError(job.path, "the function calls itself, and would wait for itself to end")
    deadline, was_asked = Deadline.for_try(timeout, job.client), False
    refusals = 0
    while True:
        turn, has_returned, value, error = None, False, None, None
        try:
            if await job.ask(slot, again=was_asked, timeout=deadline) is not None:
                return None
            was_asked = True
            patience_s = timeout and deadline.remaining()  # 0 = one try
            async with job.lock(slot, label=label, timeout=patience_s) as grant:
                turn = await job.begin(grant, slot, timeout=deadline.at_least(MOMENT_S))
                if turn.state is State.RUNNING:
                    job.worker = current()
                    try:
                        value = check_result(
                            function, await function(**{attempt: turn.number} if attempt else {})
                        )
                        has_returned = True
                    except Exception as failure:
                        error = failure
                    finally:
                        job.worker = None
                    state, text = (State.FAILED, type(error).__name__) if error else (State.DONE, None)
                    await job.end(grant, turn, state, text)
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
            raise ZkCoordError(why, job.path)
        if has_returned or turn.state is not State.RUNNING:
            return value
        if error is not None:
            if turn.is_last or deadline.is_over:
                raise error
            _once_log.warning("%s: attempt %d at %s failed", job.path, turn.number, slot.name, exc_info=error)
            rest = deadline.remaining()  # keep half of it for another attempt here
            await job.leave(slot, LEAVE_S if rest is None else min(LEAVE_S, rest / 2))

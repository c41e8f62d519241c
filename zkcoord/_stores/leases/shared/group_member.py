"""
`LeaseGroupMember`: the `PersistentEntry` of a group's member on Redis and SQL; `roll` has the stored form.

1. To join, it waits until no member has the id, and adds a reader.
2. It has joined once the roll shows that reader, and no older one that is or may be of this id. Else it begins again.
3. For new data, it adds a reader with the same token, and then removes the old one.
4. If its lease is lost, or step 3 finds the old reader gone, it joins again, with a new token.
"""

import asyncio
import logging
from contextlib import suppress

# The background thread makes grants, and must not be the first to use these lazy names.
from zkcoord._lock.grant_async import AsyncGrant, django_keeping, sqlalchemy_keeping  # type: ignore[attr-defined]  # noqa: F401
from zkcoord._lock.observer import unreported_path
from zkcoord._lock.records import RecordFormat
from zkcoord._runtime import process, signals
from zkcoord._runtime.deadline import DEFAULT_TIMEOUT_S, Deadline
from zkcoord._runtime.persistent_entry import PersistentEntry, set_result_once
from zkcoord._runtime.retries import RetryPolicy
from zkcoord._stores.leases.error_kinds import no_reply_error
from zkcoord._stores.leases.server import DEFAULT_LEASE_S, LeaseServer
from zkcoord._stores.leases.shared.group_reader import GroupReader, GroupSnapshot, member_lock_spec
from zkcoord._stores.leases.shared.inner_async import AsyncInnerParticipantLock
from zkcoord._stores.leases.store_async import POLL_INTERVAL_S, AsyncLeaseStore, run_with_retries_async
from zkcoord.errors import (
    AcquireCancelledError,
    AcquireTimeoutError,
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    QueueConflictError,
    ZkCoordError,
)

log = logging.getLogger("zkcoord.recipes.group")

#: Seconds between two looks while a write of this or another member is on its way.
_SOON_S = 0.05


class LeaseGroupMember(PersistentEntry):
    """Its data is the member's text in UTF-8, with surrogates. `record` stands for the group, and is never written."""

    def __init__(self, server: LeaseServer, record: RecordFormat, id: str) -> None:
        super().__init__(record.path)
        self._server = server
        self._record = record
        self._id = id
        self._roll = GroupReader(server, record.path)
        self._reader: AsyncGrant | None = None
        self._token = 0  # of the last reader that has tried to join
        self._has_joined = False  # whether `_reader` has passed step 2
        self._change: asyncio.Task[Exception | None] | None = None

    def _timeout_error(self) -> ZkCoordError:
        return no_reply_error(self._server.hosts)

    async def _maintain(self, data: bytes | None, done: asyncio.Future[bool]) -> None:
        unreported_path.set(self.path)
        retries = RetryPolicy(log, "group", self.path)
        was_member = self._has_joined
        while not process.is_exiting():
            try:
                if data is None:
                    await self._leave()
                    self.ended = "deleted"
                    return set_result_once(done, was_member)
                reader = await self._enter(data.decode("utf-8", "surrogatepass"))
                set_result_once(done, True)
                retries.record_success()
                await reader.lost.wait()
                if reader.loss_reason == "closed":
                    break
            except Exception as error:  # also unexpected ones, which would otherwise end this task silently
                signals.forward_to_main_greenlet(error)
                self._note(error, done, retries)
                retries.lengthen_pause()
                await asyncio.sleep(min(retries.pause_s, POLL_INTERVAL_S))
        await self._set_reader(None)
        self.ended = "closed"
        return set_result_once(done, data is not None and AcquireCancelledError(self.path, "closed"))

    def _note(self, error: Exception, done: asyncio.Future[bool], retries: RetryPolicy) -> None:
        """Give an error to the caller, or log it if there is none. The caller waits for an outage to end, or an id."""
        if isinstance(error, AcquireTimeoutError):  # a reader waits only for the server, or for a writer
            error = self._timeout_error()
        self._refused = error
        if isinstance(error, ConnectionLostError) and not isinstance(error, ConfigError):
            return
        if done.done():
            retries.warn(error)
        elif not isinstance(error, AlreadyHeldError):
            set_result_once(done, error)

    async def _enter(self, text: str) -> AsyncGrant:
        """Be listed with this data."""
        await self._settle()
        if self._reader and self._has_joined and self._reader.remaining():
            await self._set_reader(text, self._token)
            if self._has_joined:
                return self._reader
        await self._set_reader(None)
        members = (await self._call()).members
        if not members:
            store = AsyncLeaseStore(self._server, self.path, DEFAULT_LEASE_S)
            await store.check_no_other_recipe(self._record, Deadline(DEFAULT_TIMEOUT_S), own=self.path)
        if self._id not in members:
            await self._set_reader(text)
            if self._reader and await self._is_first(self._reader):
                self._has_joined = True
                return self._reader
            await self._set_reader(None)
        raise AlreadyHeldError(self.path, f"another member has the id {self._id!r:.80}")

    async def _is_first(self, reader: AsyncGrant) -> bool:
        while reader.remaining():
            called = await self._call()
            first = called.members.get(self._id)
            if first and first.token <= reader.token < called.first_unnamed_token:
                return first.token == reader.token
            await asyncio.sleep(_SOON_S)
        raise self._timeout_error()

    async def _leave(self) -> None:
        """Return once it is no longer listed: a release that gets no answer goes on in the background."""
        await self._set_reader(None)
        with suppress(QueueConflictError):
            while (
                self._token
                and (first := (await self._call()).members.get(self._id))
                and first.token == self._token
            ):
                await asyncio.sleep(_SOON_S)
        self._token = 0

    async def _call(self) -> GroupSnapshot:
        return (await run_with_retries_async(self._server, self._roll.read, DEFAULT_TIMEOUT_S)).checked()

    async def _set_reader(self, text: str | None, token: int = 0) -> None:
        """Replace the reader; None = by none. A newer wish waits for that, so that no reader is left behind."""
        await self._settle()
        self._change = asyncio.create_task(self._replace(text, token))
        if error := await asyncio.shield(self._change):
            raise error

    async def _settle(self) -> None:
        if self._change is not None and not self._change.done():
            await asyncio.wait([self._change])

    async def _replace(self, text: str | None, token: int) -> Exception | None:
        """Return the error, since its caller may have been cancelled."""
        earlier = self._reader
        try:
            if text is None:
                self._reader = None
                self._has_joined = False
            else:
                lock = AsyncInnerParticipantLock(
                    member_lock_spec(self.path, self._id, text, token), self._server
                )
                self._reader = await lock.acquire(timeout=DEFAULT_TIMEOUT_S)
                self._token = token or self._reader.token
            if earlier is not None and not await earlier.release():
                # Its lease has expired or was broken, so another member may have taken the id in between.
                self._has_joined = False
        except ZkCoordError as error:
            return error
        return None

"""
Keeps a znode in the state that the program last requested: existing with certain data, or deleted.

"Persistent" means that a background task restores the znode; the znode itself is usually ephemeral. The base class
`PersistentEntry` starts `_maintain` for each request. That task follows the znode, and makes one write at a time
towards the requested state. Each write depends only on the state that was just read, so lost replies, lost watches and
new sessions need no special handling. The base class also resets `ended` for each request: it is None while the znode
is kept, and afterwards says why the work has ended.

A znode is *ours* if this object has created it. It is recognized by its czxid, the id of the transaction that created
it, or else by the data of a create that was sent. A *successor* is another client that takes the path over.

A *coordinator* wraps one kazoo client, which is *borrowed* if the program has made it. A *recipe* is a tool that is
built on znodes, such as a group. Its *record* is the JSON data that marks a znode as that recipe's.

A service or group member that leaves just as its old session expires can delete a successor's znode. A zkcoord
successor creates it again.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress

from kazoo.client import KazooClient, TransactionRequest

from zkcoord._core.paths import normalize, parent
from zkcoord._runtime import clock, signals
from zkcoord._runtime.log import as_event
from zkcoord._runtime.persistent_entry import PersistentEntry, set_result_once
from zkcoord._stores.zookeeper.coordinator.acquire_errors import server_timeout_error
from zkcoord._stores.zookeeper.coordinator.coordinator import Coordinator
from zkcoord._stores.zookeeper.znodes import calls_async as znodes
from zkcoord._stores.zookeeper.znodes.clients import Client, check_client, has_ended
from zkcoord._stores.zookeeper.znodes.follow_async import follow_async
from zkcoord._stores.zookeeper.znodes.foreign_data import check_not_foreign
from zkcoord._stores.zookeeper.znodes.values import DEFAULT_TIMEOUT_S, Deadline, Record, Znode
from zkcoord._stores.zookeeper.znodes.waits_async import backoff_async
from zkcoord.errors import (
    AlreadyHeldError,
    ConnectionLostError,
    LoginRefusedError,
    QueueConflictError,
    ZkCoordError,
)

log = logging.getLogger("zkcoord.znodes")

#: How long another client has to replace a znode that it has deleted, in seconds. Curator does that in two requests.
SUCCESSOR_S = 1.0

#: How long the program has to start a borrowed client again, in seconds. `KazooClient.restart` stops it first.
RESTART_S = 10.0

#: Seconds between two warnings about one znode. A tool may repeat its edit as often as that is undone.
_WARN_EVERY_S = 60.0


class PersistentZnode(PersistentEntry):
    """
    The background work of `AsyncKept` and `Kept`, which add only the methods that wait for it.

    Args:
        ephemeral: create an ephemeral znode, and restore it. Otherwise the work ends once the znode has the data.
        takes_over: replace another client's znode at this path, instead of waiting until it is gone.
        record: the record of the parent znode, which is created if it is missing.
    """

    def __init__(
        self,
        path: str,
        *,
        client: Client = None,
        ephemeral: bool = True,
        takes_over: bool = False,
        record: Record | None = None,
    ) -> None:
        super().__init__(normalize(path))
        self._client = check_client(client)
        # The coordinator that keeps the znode until it is closed. It is pinned because the next default coordinator may
        # connect to other servers: after a test, to those of the program.
        self._coordinator: Client = client
        self.is_ephemeral: bool = ephemeral
        self._takes_over = takes_over
        self._record = record
        # A recipe can set this to a function that returns whether data is in the recipe's own format. A takeover then
        # replaces only such data, or data that `check_not_foreign` accepts: none, or Curator's default data.
        self._may_replace: Callable[[bytes], bool] | None = None
        self._sent: set[bytes] = set()  # data of creates that may have been applied but were not seen yet
        self._written: set[bytes] = set()  # the data that the znode can have unless another client edits it
        self._warns_from = -math.inf  # the earliest time for the next ``znode.restored``
        self._czxid = 0  # the czxid of our znode when it was last seen; 0 if there is none
        # The czxid of our znode, if another client has deleted it, and a successor has been given time to appear.
        self._missed = 0
        self._session: int | None = None  # the session that created the znode; 0 if it is not ephemeral
        # Becomes `Coordinator.ephemerals` once an ephemeral znode may exist. This object is registered there until
        # `_end`. A borrowed client's session outlives the coordinator, so closing the coordinator deletes the znodes in
        # that dict.
        self._noted: dict[object, str] = {}

    def __repr__(self) -> str:
        state = self.ended or ("there" if self.is_there else "not there now")
        return f"<{type(self).__name__} {self.path} {state}>"

    @property
    def is_there(self) -> bool:
        """Whether the znode exists, as far as this process knows; False without a connection."""
        coordinator = Coordinator.of(self._client)
        current = coordinator.session_id
        is_up = current is not None and coordinator.client.connected
        # Our znode must have been seen, no create may be unconfirmed, and an ephemeral znode must be of this session.
        return is_up and bool(self._czxid) and not self._sent and self._session in (0, current)

    def _choose_client(self) -> None:
        """Pin the coordinator that ``client=`` stands for now. The base class calls this for each request with data."""
        self._coordinator = self._client
        with suppress(ZkCoordError):  # `_maintain` will report it
            self._coordinator = Coordinator.of(self._client)

    def _timeout_error(self) -> ZkCoordError:
        """Return the error for a caller whose timeout has expired before its request had a result."""
        return server_timeout_error(Coordinator.of(self._client), maybe_applied=True)

    async def _maintain(self, data: bytes | None, done: asyncio.Future[bool]) -> None:
        """
        Keep the znode with `data`, or delete it if `data` is None. Runs until that work ends, or a newer request
        cancels it.

        `done` gets the first outcome for the caller who has made the request: True once the znode has the data, whether
        the znode existed after a delete, or an error. The errors are of four kinds:

        - The client has ended: the coordinator is closed, its borrowed client is stopped, or the process exits. The
          work ends, and a caller that still waits learns that at once; for a delete, it is no error. If nobody waits,
          the program first gets time to restart its client.
        - An outage. The caller keeps waiting.
        - `AlreadyHeldError`. The caller keeps waiting too, since the znode of a killed process disappears with its
          session.
        - Any other refusal. The caller gets it at once.

        After the last three, this tries again with growing pauses, since the server may accept the write later. The
        last two are logged, unless the text repeats, and are stored in `_refused`: a caller whose timeout expires gets
        that in place of `_timeout_error`.
        """
        tries = 0
        logged_text = ""
        last_seen: Znode | None = None  # the znode when it was last seen with `data`
        while not self.ended:
            try:
                if data is None and not self._czxid and not self._sent:
                    return self._end("deleted")  # nothing was ever sent
                # This yields the znode as it is now, and again after each change or new session; None while it is
                # missing.
                async for znode in follow_async(self.path, client=self._coordinator):
                    if data is None:
                        set_result_once(done, await self._remove(znode))
                        return self._end("deleted")
                    if not await self._check_or_advance(znode, data):
                        break  # read again
                    if last_seen is not None and _was_deleted(last_seen, znode):
                        self._warn_restored("deleted")
                    last_seen = znode
                    set_result_once(done, True)
                    tries = 0
                    logged_text = ""
                    if not self.is_ephemeral:
                        return  # if another client deletes it, it stays deleted
            except Exception as error:  # also unexpected ones, which would otherwise end this task silently
                # Under gevent, a signal handler's exception can surface here. This passes it on to the program.
                signals.forward_to_main_greenlet(error)
                if has_ended(self._coordinator):
                    if done.done() and await self._is_started_again():
                        continue
                    set_result_once(done, False if data is None else error)
                    return self._end("closed")
                is_outage = isinstance(error, ConnectionLostError) and not isinstance(
                    error, LoginRefusedError
                )
                self._refused = None if is_outage else error
                if self._refused is not None:
                    if not isinstance(error, AlreadyHeldError):
                        set_result_once(done, error)
                    text = str(error) or repr(error)
                    if text != logged_text:
                        is_unexpected = not isinstance(error, ZkCoordError)
                        event = as_event("znode.refused", path=self.path, error=text)
                        log.warning(
                            "znode.refused: %s: %s", self.path, text, exc_info=is_unexpected, extra=event
                        )
                        logged_text = text
                tries += 1
                await backoff_async(tries)

    async def _is_started_again(self) -> bool:
        """
        Wait up to `RESTART_S` for the program to start its stopped kazoo client again, and return whether it does.

        Return False at once if the coordinator is closed.
        """
        deadline = Deadline(RESTART_S)
        while has_ended(self._coordinator) and not deadline.is_over:
            if getattr(self._coordinator, "is_closed", True):
                return False
            await asyncio.sleep(0.1)
        return not deadline.is_over

    def _end(self, reason: str) -> None:
        """Stop keeping the znode, and forget it. `reason` is "deleted", "replaced" or "closed"."""
        self.ended: str | None = reason
        self._sent = set()
        self._czxid = 0
        self._noted.pop(self, None)

    async def _check_or_advance(self, znode: Znode | None, data: bytes) -> bool:
        """
        Return whether `znode`, which was just read, is ours and has `data`. It is None if it does not exist.

        If not, take one step towards that state and return False, after which the caller must read again. The cases
        are:

        1. Ours. Correct its data if that differs. If it belongs to an earlier session, with which it will disappear,
           replace it instead.
        2. Another client's, and this object does not take over. Raise `AlreadyHeldError`.
        3. Another client's, where ours was seen before. A successor has taken the path over, so end the work.
        4. Another client's, and ours was not seen. Take the path over, but raise `QueueConflictError` if that would
           destroy children or an application's data.
        5. Missing although its session lives, and this object takes over. The client that has deleted it may be a
           successor that is about to create its own. Give that time, once for each czxid.
        6. Missing otherwise. Create it.
        """
        session = Coordinator.of(self._coordinator).session_id if self.is_ephemeral else 0
        if znode is not None and self._is_ours(znode):
            self._czxid = znode.stat.czxid
            if znode.stat.ephemeralOwner == session:
                if znode.data != data:
                    # Data that this object has never sent or written must be another client's edit.
                    if znode.data not in self._written | self._sent:
                        self._warn_restored("edited")
                    self._written.add(data)
                    await znodes.replace_async(self.path, znode, data, client=self._coordinator)
                    return False
                self._sent = set()
                self._session = session
                self._written = {data}
                return True
        elif znode is not None and not self._takes_over:
            self._czxid = 0
            raise AlreadyHeldError(self.path, "another client has created this znode")
        elif znode is not None and self._czxid:
            event = as_event("znode.replaced", path=self.path)
            log.warning("znode.replaced: another client has created %s", self.path, extra=event)
            self._end("replaced")
            return False
        elif znode is not None:
            self._check_no_children(znode)
            if not self._may_be_from_predecessor(znode):
                check_not_foreign(self.path, znode.data)
        elif self._takes_over and self._session == session and self._czxid not in (0, self._missed):
            self._missed = self._czxid
            await asyncio.sleep(SUCCESSOR_S)
            return False
        await self._try_create(znode, data)
        return False

    async def _try_create(self, old_znode: Znode | None, data: bytes) -> None:
        """
        Try once to create the znode with `data`. The same transaction deletes `old_znode`, unless that is None.

        Missing parents are created too: beforehand if there is a `record`, and otherwise after a failed try. The caller
        reads again to learn the outcome.
        """
        if self._record is not None:
            await znodes.make_async(self._record, client=self._coordinator)

        def write(writes: TransactionRequest) -> None:
            """Fill the transaction, and record that the znode may exist from now on."""
            coordinator = Coordinator.of(self._coordinator)
            self._session = coordinator.session_id if self.is_ephemeral else 0
            self._sent.add(data)
            if self.is_ephemeral:
                self._noted = coordinator.ephemerals
                self._noted[self] = self.path
            if old_znode is not None:
                writes.delete(self.path, old_znode.stat.version)
            writes.create(self.path, data, ephemeral=self.is_ephemeral)

        sent_before = {*self._sent}
        is_created = await znodes.transaction_async(write, client=self._coordinator)
        if not is_created:
            # The transaction has created nothing. Forget its data, or a znode that another client has created with the
            # same data would count as ours.
            self._sent = sent_before
        if not is_created and self._record is None:
            parent_path = parent(self.path)
            # Check first: an ACL could refuse a create of the parent although the parent exists.
            exists = [(parent_path, KazooClient.exists_async)]
            # The reply is None if the parent is missing.
            if await znodes.read_all(exists, self._coordinator, DEFAULT_TIMEOUT_S) == [None]:
                await znodes.create_async(parent_path, client=self._coordinator)

    async def _remove(self, znode: Znode | None) -> bool:
        """
        Delete the znode if it is ours; return whether it was there. `znode` is what was just read, or None.

        A delete cannot name a czxid, so it could hit a successor's znode. How that is avoided depends on the session
        that owns ours:

        - As a rule, the delete is sent only while that session is the current one: after its end, the path may belong
          to another client. It is sent even if no znode was found, because the server may lag behind the leader.
        - If the znode was found under an earlier session, which was given up or has expired since the read, it is read
          again, and deleted if it is still the same. Should it go just then, the delete can hit a successor's znode. A
          successor that keeps its znode creates it again.
        """
        if znode is not None:
            if not self._is_ours(znode):
                return False
            self._check_no_children(znode)
        session = self._session if znode is None else znode.stat.ephemeralOwner
        current_session = Coordinator.of(self._coordinator).session_id
        if znode is not None and session not in (0, current_session):
            if session != self._session and znode.stat.czxid != self._czxid:
                return False  # another client has created it, with the same data
            reread = await znodes.get_async(self.path, client=self._coordinator)
            if reread is None or reread.stat.czxid != znode.stat.czxid:
                return False
            return await znodes.delete_async(self.path, session=current_session, client=self._coordinator)
        # With ``session=``, nothing is sent unless that is the current session. -1 allows any, for a persistent znode.
        await znodes.delete_async(self.path, session=session or -1, client=self._coordinator)
        # Whatever the delete has found, the znode counts as having been there, unless its session has ended.
        return session in (0, Coordinator.of(self._coordinator).session_id)

    def _warn_restored(self, change: str) -> None:
        """Log that another client's change is undone, unless that was logged lately."""
        if clock.now() >= self._warns_from:
            self._warns_from = clock.now() + _WARN_EVERY_S
            log.warning(
                "znode.restored: another client has %s %s, and this process undoes that: make the change here instead",
                change,
                self.path,
                extra=as_event("znode.restored", path=self.path, change=change),
            )

    def _check_no_children(self, znode: Znode) -> None:
        """Raise `QueueConflictError` if the znode has children, since the server would refuse to delete it."""
        if znode.stat.numChildren:
            raise QueueConflictError(self.path, (), "children")

    def _may_be_from_predecessor(self, znode: Znode) -> bool:
        """
        Return whether an earlier object of this kind may have created the znode, so that a takeover may destroy its
        data.

        A recipe's `_may_replace` decides by the data. Without it, any znode may be a predecessor's, except a persistent
        one if this object keeps an ephemeral one.
        """
        if self._may_replace is not None:
            return self._may_replace(znode.data)
        return not self.is_ephemeral or bool(znode.stat.ephemeralOwner)

    def _is_ours(self, znode: Znode) -> bool:
        """Return whether the znode has the czxid of ours, or the data of a create that this object has sent."""
        return znode.stat.czxid == self._czxid or znode.data in self._sent


def _was_deleted(old: Znode, new: Znode) -> bool:
    """Whether an ephemeral znode had to be created again although its session has not ended."""
    return old.stat.czxid != new.stat.czxid and old.stat.ephemeralOwner == new.stat.ephemeralOwner

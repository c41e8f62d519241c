"""
The part of acquiring a lock that is the same on every store: what happens in this process, before any request.

An *owner* is the thread, task or name (``owner=``) for which a lock is acquired. Each successful acquire returns a
*grant*. All grants of one owner on one lock share a *hold*, which is the lock as the store knows it. A hold is *lost*
if it ends without a release. A *member* is an entry in a lock's queue, such as a znode, and its *marker* is its kind,
such as reader or writer. A *key* is (path, marker, owner key). A multi-lock has one key for each of its paths. A *rule*
has a member's marker, and its *blockers*: the markers of the members that it waits for. `spec.peer_markers` has a
(path, rule, marker) for each other kind of member that can be in the lock's queues.

The store's subclass of `BaseAcquire` first calls `reenter_or_register`, which looks up the keys in the client's
`OwnerTable`:

- If the owner has a hold, the acquire re-enters it, and needs no request.
- If another acquire of the owner is running, it waits for that acquire to end, and looks up the keys again.
- Otherwise it registers itself under the keys. The subclass then calls `find_paired_hold` if there are peer markers,
  and joins the lock's queue. It enters the new hold in the table, if it gets one, and calls `unregister`.

A database transaction that has written under a lock can *keep* that lock until it ends, even after the program has
released it.

A *mailbox* is the queue in which a waiting thread or task receives messages from other threads. Methods that return a
`Procedure` are generators, which yield whenever they wait for one. So both threads and tasks can run them.
"""

import sys
from functools import cached_property
from math import inf

from zkcoord import _platform
from zkcoord._core.messages import Acquired, Event, HasPairedHold, Stop, Stopped, TimedOut
from zkcoord._lock.database import waits
from zkcoord._lock.database.kept import keeping_transactions, kept_locks_on
from zkcoord._lock.hold import Hold
from zkcoord._lock.identity import Owner, new_owner_key, running_task
from zkcoord._lock.reentry import LostHolds
from zkcoord._lock.shared_thread import Caller, why_separate
from zkcoord._lock.spec import HoldKey, Spec
from zkcoord._runtime import clock, process
from zkcoord._runtime.mail import Mailbox, Procedure, event_itself, remove_if_same
from zkcoord._runtime.mutex import Mutex
from zkcoord.errors import AlreadyHeldError, GrantLostError, UpgradeError
lazy from zkcoord._lock.identity import TaskRef

#: Texts of an `AlreadyHeldError`.
HELD_THROUGH_OTHER_CLIENT = (
    "this owner already holds the lock through another client, so waiting would deadlock: use one client"
    " (or Coordinator) for both, or release the other grant first"
)
HELD_BY_TASK = (
    "a task that holds the lock or is ahead in its queue cannot continue while this call blocks its event loop: in"
    " coroutines, use the lock for asyncio, whose name begins with Async"
)
_PARTIAL_OVERLAP_TEXT = (
    "has only some of these paths: acquire them all at once, or open the transaction inside the lock"
)

# Lets only one thread at a time take over a lock from a transaction. A forked child gets it unlocked.
_take_over_mutex = Mutex()
process.on_fork_in_child(_platform.fork_unlocker(_take_over_mutex))


class OwnerTable(dict[HoldKey, "BaseAcquire | Hold"]):
    """One client's table of holds and running acquires, by key."""

    @cached_property
    def lost_holds(self) -> LostHolds:
        """The holds that were lost. Their owners may still be working as if they had the lock."""
        return LostHolds()

    def find(self, key: HoldKey) -> Hold | None:
        """Return the hold with this key; None if there is none, or it was released or lost."""
        entry = self.get(key)
        if (
            isinstance(entry, Hold)
            and entry.grant_count
            and entry.loss() is None
            and not entry.is_released_or_lost
        ):
            return entry
        return None

    def change_owner(self, hold: Hold, spec: Spec, owner_key: str) -> bool:
        """
        Transfer a hold that the program does not use, such as a kept one, to another owner. `spec` describes its lock.

        Return False, and transfer nothing, if the new owner has another hold or acquire under one of the keys, or if
        the old owner also holds the other side of this read/write lock.
        """
        old_keys = hold.keys
        new_keys = tuple([(path, marker, owner_key) for path, marker, _ in hold.keys])
        if any(self.get(key, hold) is not hold for key in new_keys):
            return False
        if new_keys != old_keys:
            _, _, old_owner_key = old_keys[0]
            if any(self.find((path, marker, old_owner_key)) for path, _, marker in spec.peer_markers):
                return False
            hold.keys = new_keys
            self.update(dict.fromkeys(new_keys, hold))
            for key in old_keys:
                remove_if_same(self, key, hold)
        # None if no task is running, or the new owner is a name, which belongs to no single task.
        hold.task = running_task(new_keys)
        hold.caller = None  # the new owner's grant sets it
        return True


class BaseAcquire:
    """
    One call that acquires a lock. Each store has a subclass, which sends the requests.

    Only the thread or task that runs the acquire may use this object. Other threads may call `post`.

    Attributes:
        mailbox: the queue in which that thread or task receives events and replies.
        spec: the lock's paths and options.
        is_try: whether the acquire is non-blocking: it fails as soon as another member is ahead.
        is_upgrade: whether it is a ``try_upgrade``, which ignores the owner's own read member. Requires `is_try`.
        task: a weak reference to the asyncio task that runs the acquire, even if the lock is one for threads.
        hold_ref: a list with the hold in it, from the grant until that grant is released; otherwise empty.
        members: the full paths of the members that were granted; otherwise empty.
        waiting_acquires: other acquires of the same owner, which wait for this one to end.
        has_waited: whether this acquire has waited for another acquire of the same owner.
        deadlock_check_at: the time at which an acquire without a timeout must next call `is_deadlocked`.
    """

    deadlock_check_at: float = inf

    def __init__(
        self,
        owners: OwnerTable,
        mailbox: Mailbox,
        spec: Spec,
        owner: Owner,
        is_try: bool,
        is_upgrade: bool = False,
    ) -> None:
        self.mailbox = mailbox
        self.spec = spec
        self.owner = owner
        self.is_try = is_try
        self.is_upgrade = is_upgrade
        self.task: TaskRef | None = running_task()
        self.keys: tuple[HoldKey, ...] = spec.hold_keys(owner.key)
        self.hold_ref: list[Hold] = []
        self.members: tuple[str, ...] = ()
        self.waiting_acquires: list[BaseAcquire] = []
        self.has_waited: bool = False
        self._owners = owners

    @property
    def first_position(self) -> int | None:
        """How many members were ahead when this acquire began to wait; None if unknown. `observer` reports it."""
        raise NotImplementedError

    def has_to_queue(self) -> bool:
        """
        Return whether the owner neither holds the lock nor is acquiring it, so that metrics count this call as a wait.

        Call this before `reenter_or_register`, or it finds this acquire itself in the table.
        """
        # A lost hold remains in the table until it is cleaned up.
        entry = self._owners.get(self.keys[0])
        return entry is None or (isinstance(entry, Hold) and entry.loss() is not None)

    def post(self, event: Event | None) -> None:
        """Send an event to this acquire; None only wakes it. Safe from any thread."""
        # Mail is a function and three arguments, from which the receiver computes the event. `event_itself` returns the
        # first.
        self.mailbox.put((event_itself, event, None, None))

    def next(self) -> Procedure[Event | None]:
        """Wait for the next message in the mailbox, and return its event; None if it only wakes this acquire."""
        raise NotImplementedError

    def reenter_or_register(self) -> Procedure[Acquired | Stopped | None]:
        """
        Re-enter the owner's hold if it has one. Otherwise, register this acquire in the `OwnerTable`.

        Other acquires of the same owner wait for a registered acquire until it calls `unregister`. If they
        joined the lock's queue instead, they would wait there for their own owner.

        Returns:
            `Acquired` after a re-entry. `Stopped` if this acquire was stopped, as by a timeout, while it
            waited for another acquire. None if it is registered, and must now join the lock's queue.

        Raises:
            AlreadyHeldError: the owner holds the lock, but may not re-enter it. `_check_reentry` lists the reasons.
            UpgradeError: the owner holds the read lock, and would wait for the write lock forever.
            GrantLostError: the owner has lost this lock, and has not released it.
        """
        owners = self._owners
        keys = self.keys
        # Check first: the loop may wait for another acquire, or re-enter a hold that has replaced the lost one.
        self._check_not_lost()
        # Only under these frameworks can a transaction keep a lock.
        if "django.db" in sys.modules or "sqlalchemy" in sys.modules:
            self.deadlock_check_at = clock.now() + waits.MAX_WAIT_S
            # `keeping_transactions` has the transactions that keep a lock now.
            if keeping_transactions and self._take_over_kept_locks():
                # `nodes` are the hold's members, and 0 is the number of members that were ahead.
                return Acquired(self.hold_ref[0].nodes, 0)
        for key in sorted(keys):  # in one order, so that two multi-locks of an owner cannot deadlock
            while True:
                entry = owners.setdefault(key, self)
                if entry is self:
                    break
                if not isinstance(entry, Hold):
                    stop = yield from self._wait_for_other_acquire(entry, key)
                    if stop is not None:
                        return Stopped(stop.cause, None)
                    continue
                # Read the table before the hold's state. Another thread may be releasing the hold, and removes it from
                # the table last: so if a key is missing for that reason, the checks below see the release.
                has_all_paths = all(owners.get(other_key) is entry for other_key in keys)
                hold_ref = [entry]
                is_held = entry.loss() is None
                if is_held and entry.grant_count:
                    self._check_reentry(entry, has_all_paths)
                # `add_grant` counts another grant, and stores `hold_ref` in this acquire. It returns False if the
                # hold's last grant has been released meanwhile.
                if is_held and entry.add_grant(self, hold_ref):
                    return Acquired(entry.nodes, 0)
                remove_if_same(owners, key, entry)  # the hold was released or lost
        self._check_not_lost()  # the loop may have been the first to notice a loss
        return None

    def is_deadlocked(self) -> bool:
        """
        Return whether this acquire, which has no timeout, should give up, since a transaction may block it forever.

        The subclass calls this at `deadlock_check_at`, which is moved here to the time of the next check. The result is
        True once a lock has been kept for `waits.MAX_WAIT_S` after the program's release, and either the caller's own
        transaction keeps it, or it has one of this acquire's paths.
        """
        remaining_s = waits.remaining_wait_s([path for path, _, _ in self.keys])
        self.deadlock_check_at = clock.now() + remaining_s
        return remaining_s <= 0

    def unregister(self) -> None:
        """Remove this finished acquire from the table, and wake the acquires that wait for it. Safe to call twice."""
        for key in self.keys:
            remove_if_same(self._owners, key, self)
        for acquire in list(self.waiting_acquires):
            acquire.post(None)

    def find_paired_hold(self) -> Hold | None:
        """
        Return the owner's hold on the other side of this read/write lock; None if it has none.

        An owner may hold both sides if it acquires the read lock under its write lock, or calls ``try_upgrade`` under
        its read lock. The earlier hold is then the *paired hold*, for which the new acquire does not wait.

        Raises:
            UpgradeError: the owner holds the read lock, and would wait for the write lock forever.
            AlreadyHeldError: the owner holds this path through another kind of lock, and would wait for
                itself; or the other side is held by separate code that only shares this thread.
            GrantLostError: the owner has lost this lock, and has not released it.
        """
        spec = self.spec
        for path, rule, marker in spec.peer_markers:
            hold = self._owners.find((path, marker, self.owner.key))
            if hold is None:
                continue
            # `sibling` is the marker of the other side, and `is_shared` says that this acquire is a reader.
            if marker == spec.sibling and (spec.is_shared or self.is_upgrade):
                self._check_caller(hold, must_own_all_grants=self.is_upgrade)
                return hold
            if marker == spec.sibling:
                raise UpgradeError(path)
            if marker in rule.blockers or spec.more:  # only a multi-lock has `more` paths
                reason = "this owner holds the read or write lock on this path; release that first"
                raise AlreadyHeldError(path, reason)
        self._check_not_lost()  # `find` may have been the first to notice a loss
        return None

    def _take_over_kept_locks(self) -> bool:
        """
        Transfer to this owner the locks on these paths that only the caller's own transactions still hold.

        If the program acquires a kept lock again in the transaction that keeps it, it must not wait for itself. So it
        takes over the hold, whoever the owner was, and even if the lock is not reentrant.

        The transaction of another *web request* (or other unit of work that the application serves) is normally left
        alone. But some transactions can stay open while their thread goes on to serve the caller's web request. If the
        owner is the same, the caller would then re-enter their hold. So:

        - A thread or task gives that hold to a new, unique owner, and then waits for it like any other.
        - A named owner takes it over.
        - If another task has acquired the hold, it stays as it is, since `_check_reentry` refuses that anyway.

        A hold *covers* this acquire if it has all of its paths, with the same markers. Only then does it give a grant.
        Otherwise it is still transferred, and may become the paired hold, as when a reader takes over a write lock. A
        semaphore takes over only a hold that covers it, and has at least its `weight`, the number of permits.

        Returns:
            Whether this acquire now has its grant, in `hold_ref`.

        Raises:
            AlreadyHeldError: this multi-lock would wait for a kept lock that has only some of its paths.
        """
        owners = self._owners
        rule = self.spec.rule
        paths = [path for path, _, _ in self.keys]
        kept_locks = list(kept_locks_on(paths))
        callers_holds = [kept.hold for kept in kept_locks if kept.belongs_to_caller()]
        with _take_over_mutex:
            for kept in kept_locks:
                hold = kept.hold
                kept_spec = kept.grant._spec
                # Skip a lock that is held through another client, as on another store, or not by the transaction alone.
                if owners.get(hold.keys[0]) is not hold or not kept.is_held_only_by_transaction:
                    continue
                if hold not in callers_holds:
                    _, _, kept_owner_key = hold.keys[0]
                    is_same_owner = kept_owner_key == self.owner.key
                    if (
                        not (kept.transaction.may_outlive_request and is_same_owner)
                        or hold.is_held_by_other_task
                    ):
                        continue
                    if self.owner.name is None:
                        owners.change_owner(hold, kept_spec, f"name:{new_owner_key()}")
                        continue
                # `key[:2]` is the path and the marker, without the owner.
                covers_acquire = {key[:2] for key in self.keys} <= {key[:2] for key in hold.keys}
                if rule.weight and not (covers_acquire and rule.weight <= kept_spec.rule.weight):
                    continue
                if not covers_acquire and len(paths) > 1:
                    raise AlreadyHeldError(
                        self.spec.display_path, f"{kept.why_still_held}, and {_PARTIAL_OVERLAP_TEXT}"
                    )
                if (
                    owners.change_owner(hold, kept_spec, self.owner.key)
                    and covers_acquire
                    and hold.add_grant(self, [hold])
                ):
                    return True
        return False

    def _check_not_lost(self) -> None:
        """Raise `GrantLostError` if the owner has lost this lock, and may still be working under it."""
        if lost_holds := self._owners.lost_holds:
            try:
                lost_holds.check(self.spec, self.owner)
            except GrantLostError:
                self.unregister()  # else the owner's next acquire would still find this one
                raise

    def _check_reentry(self, hold: Hold, has_all_paths: bool) -> None:
        """
        Raise `AlreadyHeldError` unless this acquire may re-enter its owner's hold.

        It may not if another task of this event loop has acquired the hold, if the hold lacks some of the
        paths, if the lock is not reentrant, or if the holder is separate code that only shares this thread.
        """
        if hold.linger is not None and hold.is_idle:
            # With ``linger=``, a hold outlives its last grant. The task that used it then no longer holds it, so
            # `resume` records the running task instead.
            hold.linger.resume()
        if hold.is_held_by_other_task:
            raise AlreadyHeldError(self.spec.display_path, HELD_BY_TASK)
        if not has_all_paths:
            reason = "this owner holds some of these paths already, or acquired them one by one; release them first"
            raise AlreadyHeldError(self.spec.display_path, reason)
        if not self.spec.is_reentrant:
            reason = "this owner holds it already, and the lock is not reentrant"
            raise AlreadyHeldError(self.spec.display_path, reason)
        # If the lock excludes its own kind, only the caller that holds it may re-enter it.
        if any(rule.marker in rule.blockers for _, rule in self.spec.queues):
            self._check_caller(hold)
            return
        # Separate callers may share a read lock, but not while one of them also holds the write lock.
        for path, _, marker in self.spec.peer_markers:
            if write_hold := self._owners.find((path, marker, self.owner.key)):
                self._check_caller(write_hold)

    def _check_caller(self, hold: Hold, *, must_own_all_grants: bool = False) -> None:
        """
        Raise `AlreadyHeldError` if the hold belongs to another caller, which only shares its thread with this one.

        One thread, and so one owner, can run separate *callers*, such as the calls of a thread pool, or greenlets. They
        must not be inside the lock together. It is enough that one of the hold's grants is this caller's, unless
        `must_own_all_grants` is set. An upgrade sets it, since no other reader may be inside with the writer.
        """
        # `why_separate` returns a message if the running code is another caller than the given one, else None.
        # `hold.caller` is checked first, so that the grants need not be listed in the usual case.
        first_conflict = why_separate(hold.caller, self.owner)
        if first_conflict or (must_own_all_grants and hold.caller is not None):
            callers: list[Caller | None] = [grant._caller for grant in hold.open_grants()] or [hold.caller]
            conflicts = [why_separate(caller, self.owner) for caller in callers]
            is_refused = any(conflicts) if must_own_all_grants else all(conflicts)
            if is_refused:
                raise AlreadyHeldError(self.spec.display_path, next(filter(None, conflicts)))

    def _wait_for_other_acquire(self, other: BaseAcquire, key: HoldKey) -> Procedure[Stop | None]:
        """
        Wait until `other`, an acquire of the same owner, is no longer registered under `key`.

        Return None then. Return a `Stop` if this acquire must end first, as after a timeout or a cancellation.

        If the owner has a paired hold, `other` may be waiting in the queue for that very hold, and so never end:

        - For readers, `other` may have queued before its owner got the write lock. It is told to start again, paired
          with that hold. A multi-lock (`spec.more`) cannot be paired.
        - For an upgrade, a blocking `other` waits for the release of the owner's read lock. An upgrade must not wait
          for that, so it times out at once.

        Raises:
            UpgradeError, AlreadyHeldError: the owner holds this path in a way that would make it wait for itself.
            GrantLostError: the owner has lost this lock, and has not released it.
        """
        paired_hold = self.find_paired_hold() if self.spec.peer_markers else None
        if paired_hold is not None and self.spec.is_shared and not other.spec.more:
            other.post(Stop(HasPairedHold()))
        self.has_waited = True
        if paired_hold is not None and self.is_upgrade and not other.is_try:
            return Stop(TimedOut())
        other.waiting_acquires.append(self)
        while self._owners.get(key) is other:
            event = yield from self.next()
            if isinstance(event, Stop):
                return event
        return None

"""What an acquire is on every store: it re-enters its owner's hold, or waits for the owner's other acquires."""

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
_OVERLAP = "has only some of these paths: take them all at once, or open the transaction inside the lock"

_taking_over = Mutex()
process.on_fork_in_child(_platform.fork_unlocker(_taking_over))


class OwnerTable(dict[HoldKey, "BaseAcquire | Hold"]):
    """The hold or the running acquire for each owner and path."""

    @cached_property
    def lost_holds(self) -> LostHolds:
        """The holds that were lost. Their owners may still be at work."""
        return LostHolds()

    def find(self, key: HoldKey) -> Hold | None:
        """Return an owner's live hold, if it has one."""
        found = self.get(key)
        if (
            isinstance(found, Hold)
            and found.grant_count
            and found.loss() is None
            and not found.is_released_or_lost
        ):
            return found
        return None

    def change_owner(self, hold: Hold, spec: Spec, owner_key: str) -> bool:
        """
        Give a hold that is not in use to another owner. `spec` is that of its lock.

        Return False if the new owner has another hold or acquire of one of the paths, or the old one reads under it.
        """
        old = hold.keys
        new = tuple([(path, marker, owner_key) for path, marker, _ in hold.keys])
        if any(self.get(key, hold) is not hold for key in new):
            return False
        if new != old:
            if any(self.find((path, marker, old[0][2])) for path, _, marker in spec.peer_markers):
                return False
            hold.keys = new
            self.update(dict.fromkeys(new, hold))
            for key in old:
                remove_if_same(self, key, hold)
        hold.task = running_task(new)
        hold.caller = None  # the new grant sets it
        return True


class BaseAcquire:
    """
    One acquire. Only the thread or task that runs it may use it; others may call `post`.

    Attributes:
        mailbox: the mailbox of the thread or task that runs the steps.
        is_try: end as busy as soon as another member is ahead.
        is_upgrade: this is a `try_upgrade`: ignore the owner's own read member. Requires `is_try`.
        task: the asyncio task that runs it, also with a lock for threads.
        claim: contains the hold from the grant until the release of this grant; otherwise empty.
        members: the paths of the granted members; otherwise empty.
        followers: other acquires of the same owner, which wait for the end of this one.
        has_waited: whether it waited for another acquire of the same owner.
        look_at: when a wait without a timeout has to ask `is_deadlocked`.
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
        """How many members were ahead when it began to wait; None if that is unknown."""
        raise NotImplementedError

    def has_to_queue(self) -> bool:
        """Return whether the owner neither holds nor acquires the lock yet. Call it before `reenter_or_register`."""
        before = self._owners.get(self.keys[0])  # a lost hold stays there until it is cleaned up
        return before is None or (isinstance(before, Hold) and before.loss() is not None)

    def post(self, event: Event | None) -> None:
        """Send an event to this acquire; None only wakes it. Safe from any thread."""
        self.mailbox.put((event_itself, event, None, None))

    def next(self) -> Procedure[Event | None]:
        """Wait for the next message, and return its event."""
        raise NotImplementedError

    def reenter_or_register(self) -> Procedure[Acquired | Stopped | None]:
        """
        Re-enter the owner's hold, or return None if there is none and this acquire has to queue.

        In that case, other acquires of the same owner wait for this one until `unregister`. Otherwise they would wait
        on the server for their own owner.

        Raises:
            AlreadyHeldError: the lock is not reentrant, or the owner holds only some of the paths or took them one by
                one, or another task on this event loop holds the lock, or another caller on this thread.
            UpgradeError: as `find_paired_hold`.
            GrantLostError: as `LostHolds.check`.
        """
        owners = self._owners
        keys = self.keys
        self._check_lost()  # before it waits for another acquire, or re-enters a hold that has replaced a lost one
        if "django.db" in sys.modules or "sqlalchemy" in sys.modules:
            self.deadlock_check_at = clock.now() + waits.MAX_WAIT_S
            if keeping_transactions and self._take_over():
                return Acquired(self.hold_ref[0].nodes, 0)
        for key in sorted(keys):  # sorted, to prevent deadlocks
            while True:
                found = owners.setdefault(key, self)
                if found is self:
                    break
                if not isinstance(found, Hold):
                    stop = yield from self._follow(found, key)
                    if stop is not None:
                        return Stopped(stop.cause, None)
                    continue
                # Before the other checks: another thread may be releasing the hold, which removes it from
                # `owners` last.
                is_whole = all(owners.get(other) is found for other in keys)
                won = [found]
                is_held = found.loss() is None
                if is_held and found.grant_count:
                    self._check_reentry(found, is_whole)
                if is_held and found.add_grant(self, won):
                    return Acquired(found.nodes, 0)
                remove_if_same(owners, key, found)  # the hold has ended
        self._check_lost()  # the loop may have been the first to notice a loss
        return None

    def is_deadlocked(self) -> bool:
        """Return whether it has waited long enough beside a lock that a transaction keeps. Moves
        `deadlock_check_at`."""
        left_s = waits.remaining_wait_s([path for path, _, _ in self.keys])
        self.deadlock_check_at = clock.now() + left_s
        return left_s <= 0

    def unregister(self) -> None:
        """Wake the other acquires of the same owner, since this one has ended. Safe to call twice."""
        for key in self.keys:
            remove_if_same(self._owners, key, self)
        for follower in list(self.waiting_acquires):
            follower.post(None)

    def find_paired_hold(self) -> Hold | None:
        """
        Return the owner's hold on the other side of a read/write lock, if it can be kept together with the new one.

        Raises:
            UpgradeError: the owner holds the read lock and wants to wait for the write lock, which would deadlock.
            AlreadyHeldError: the owner holds this path in another way, and would wait for itself; or another caller
                on this thread holds the other side.
            GrantLostError: as `LostHolds.check`.
        """
        spec = self.spec
        for path, rule, marker in spec.peer_markers:
            hold = self._owners.find((path, marker, self.owner.key))
            if hold is None:
                continue
            if marker == spec.sibling and (spec.is_shared or self.is_upgrade):
                self._check_caller(hold, are_readers=self.is_upgrade)
                return hold
            if marker == spec.sibling:
                raise UpgradeError(path)
            if marker in rule.blockers or spec.more:
                why = "this owner holds the read or write lock on this path; release that first"
                raise AlreadyHeldError(path, why)
        self._check_lost()  # `find` may have been the first to notice a loss
        return None

    def _take_over(self) -> bool:
        """
        Give the hidden locks that the caller's transactions keep on these paths to this owner; see `database.kept`.

        Their owner does not matter, nor whether they are reentrant. Return whether this acquire has its grant. If not,
        it may still be paired with one of them, as a reader is with its owner's write lock.

        A lock that another request's session keeps is only given to its named owner.

        Raises:
            AlreadyHeldError: it would wait for a hidden lock that has only some of its paths.
        """
        owners = self._owners
        rule = self.spec.rule
        paths = [path for path, _, _ in self.keys]
        found = list(kept_locks_on(paths))
        own = [kept.hold for kept in found if kept.belongs_to_caller()]
        with _taking_over:
            for kept in found:
                hold = kept.hold
                spec = kept.grant._spec
                if (
                    owners.get(hold.keys[0]) is not hold or not kept.is_held_only_by_transaction
                ):  # as on another store
                    continue
                if hold not in own:
                    is_same_owner = hold.keys[0][2] == self.owner.key
                    if (
                        not (kept.transaction.may_outlive_request and is_same_owner)
                        or hold.is_held_by_other_task
                    ):
                        continue
                    if self.owner.name is None:  # The thread's next request must wait like any other.
                        owners.change_owner(hold, spec, f"name:{new_owner_key()}")
                        continue
                covers = {key[:2] for key in self.keys} <= {key[:2] for key in hold.keys}
                if rule.weight and not (covers and rule.weight <= spec.rule.weight):
                    continue
                if not covers and len(paths) > 1:
                    raise AlreadyHeldError(self.spec.display_path, f"{kept.why_still_held}, and {_OVERLAP}")
                if (
                    owners.change_owner(hold, spec, self.owner.key)
                    and covers
                    and hold.add_grant(self, [hold])
                ):
                    return True
        return False

    def _check_lost(self) -> None:
        if lost := self._owners.lost_holds:
            try:
                lost.check(self.spec, self.owner)
            except GrantLostError:
                self.unregister()  # else the owner's next try would still find this acquire
                raise

    def _check_reentry(self, hold: Hold, is_whole: bool) -> None:
        if hold.linger is not None and hold.is_idle:
            hold.linger.resume()  # the task that has used it before does not hold it any more
        if hold.is_held_by_other_task:
            raise AlreadyHeldError(self.spec.display_path, HELD_BY_TASK)
        if not is_whole:
            why = "this owner holds some of these paths already, or took them one by one; release them first"
            raise AlreadyHeldError(self.spec.display_path, why)
        if not self.spec.is_reentrant:
            why = "this owner holds it already, and the lock is not reentrant"
            raise AlreadyHeldError(self.spec.display_path, why)
        if any(rule.marker in rule.blockers for _, rule in self.spec.queues):
            self._check_caller(hold)
            return
        for (
            path,
            _,
            marker,
        ) in self.spec.peer_markers:  # Readers may be inside together, but not beside a writer.
            if writing := self._owners.find((path, marker, self.owner.key)):
                self._check_caller(writing)

    def _check_caller(self, hold: Hold, *, are_readers: bool = False) -> None:
        """Refuse a caller that only shares a thread with the one that has this hold, or with one of its readers."""
        why = why_separate(hold.caller, self.owner)
        if why or (are_readers and hold.caller is not None):
            callers: list[Caller | None] = [grant._caller for grant in hold.open_grants()] or [hold.caller]
            whys = [why_separate(caller, self.owner) for caller in callers]
            if any(whys) if are_readers else all(whys):
                raise AlreadyHeldError(self.spec.display_path, next(filter(None, whys)))

    def _follow(self, other: BaseAcquire, key: HoldKey) -> Procedure[Stop | None]:
        """
        Wait until another acquire of the same owner has ended. Return a `Stop` if one comes first.

        Raises:
            UpgradeError, AlreadyHeldError: as `find_paired_hold`.
        """
        paired_hold = self.find_paired_hold() if self.spec.peer_markers else None
        if paired_hold is not None and self.spec.is_shared and not other.spec.more:
            other.post(Stop(HasPairedHold()))
        self.has_waited = True
        if paired_hold is not None and self.is_upgrade and not other.is_try:
            return Stop(TimedOut())  # the other acquire waits for this owner's read lock to be released
        other.waiting_acquires.append(self)
        while self._owners.get(key) is other:
            event = yield from self.next()
            if isinstance(event, Stop):
                return event
        return None

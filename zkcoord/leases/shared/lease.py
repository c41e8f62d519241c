"""`SharedLease`: the `Lease` of a permit, a reader or a writer."""

from __future__ import annotations

from collections.abc import Collection
from typing import cast

from zkcoord._core.messages import Event, HasPairedHold, Stop
from zkcoord._core.status import LossReason
from zkcoord._lock.attempt import HELD_ELSEWHERE
from zkcoord._lock.hold import Hold
from zkcoord._lock.identity import Owner, alone
from zkcoord._lock.spec import Spec
from zkcoord._runtime import clock
from zkcoord._runtime.mail import Mailbox, Steps
from zkcoord.errors import AlreadyHeldError, GrantLostError
from zkcoord.leases.lease import Lease, Renewer, hold_here, lease_of
from zkcoord.leases.long_lease import LongLease, SparingLease
from zkcoord.leases.shared.membership import REFRESH_S, Behind, Membership, Refused, renew_members
from zkcoord.leases.shared.stored_roster import stored_roster

#: An acquire that ends within so many seconds asks who holds the lock, for its error. Longer than any pause.
_ENDS_SOON_S = 4.0


class SharedLease(Lease):
    """Waits, is renewed and ends as any lease, but by the steps of a `Membership`."""

    store: Membership
    _paired: Hold | None = None  # the owner's hold on the other side of a read/write lock

    def __init__(
        self,
        renewer: Renewer,
        mailbox: Mailbox,
        spec: Spec,
        user: Owner,
        lease_s: float,
        limit_s: float | None,
    ) -> None:
        # Each acquire of permits is an owner of its own. Its description is the caller's, which is encoded only once.
        super().__init__(renewer, mailbox, spec, alone(user) if spec.rule.weight else user, lease_s, limit_s)
        self.owner = user
        self.store = Membership(stored_roster(renewer, spec.path), spec.rule, self.id)
        self.group = spec.path

    def wake(self, token: int = 0) -> None:
        self.store.notified_with = token or self.store.notified_with
        super().wake()  # without the token: nothing is handed over, since the lease has to be extended first

    def post(self, event: Event | None) -> None:
        if isinstance(event, Stop) and isinstance(event.why, HasPairedHold):
            self.wake()  # the owner has become the writer, so this reader need not wait
        else:
            super().post(event)

    def renew_all(self, batch: list[Lease], connection: object) -> Collection[str]:
        return renew_members(connection, [cast("Membership", lease.store) for lease in batch], self.lease_s)

    def _wait(self) -> Steps[int]:
        self._prepare(pairs=bool(self.spec.others))
        return super()._wait()

    def _pause(self, answer: object, now: float) -> Steps[int | None]:
        if isinstance(answer, Refused):
            self._refuse(answer)
        else:
            yield from super()._pause(answer, now)
        # Its owner may have become the writer meanwhile.
        self._prepare(pairs=self.spec.is_shared or isinstance(answer, Refused))
        return None

    def _prepare(self, *, pairs: bool) -> None:
        """Tell the member what it needs for the next `take`. Raises as `find_paired_hold`."""
        if pairs:
            self._paired = self.find_paired_hold()
            self.store.paired = lease_of(self._paired).id if self._paired else ""
        self.store.wants_holder = self._until < clock.now() + _ENDS_SOON_S

    def _refuse(self, answer: Refused) -> None:
        """Raise, unless another thread has just released the paired hold."""
        if answer.error is not None:
            raise answer.error
        hold = self._paired
        assert hold is not None
        if hold.grants:
            hold.lose(LossReason.DELETED)
        if reason := hold.loss():
            detail = "this happened while the other lock of the pair was being acquired"
            raise GrantLostError(self.spec.path, hold.token, reason.value, detail)

    def _pause_s(self, answer: object, now: float) -> float:
        pause_s = super()._pause_s(answer, now)
        if isinstance(answer, Behind) and answer.ahead and self.renewer.waiters.are_notified:
            return max(pause_s, REFRESH_S)  # each waiter is called when its turn comes
        return pause_s

    def _check_holder(self, owner: str) -> None:
        holders = self._last.holders if isinstance(self._last, Behind) else ()
        if self.spec.rule.weight and len(holders) > 1:
            return  # another holder of permits may make room
        for holder in holders:
            super()._check_holder(holder)
            hold = hold_here(holder)
            is_own = (
                hold is not None and hold.grants and not hold.is_over and hold.keys[0][-1] == self.owner.key
            )
            if (
                hold is not None and is_own and lease_of(hold).renewer is not self.renewer
            ):  # on the other side
                raise AlreadyHeldError(self.spec.path, HELD_ELSEWHERE)


class UpgradeLease(SharedLease):
    """Does not wait for its owner's read member."""

    def run(self) -> Steps[None]:
        self.is_upgrade = True
        return super().run()


class LongSharedLease(SharedLease, LongLease):
    """For commands."""


class SparingSharedLease(SharedLease, SparingLease):
    """For commands on a database with few connections."""

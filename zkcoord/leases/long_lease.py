"""The leases of jobs and leaders, which are held and waited for much longer than those of most locks."""

from zkcoord._runtime.mail import Steps
from zkcoord.leases.backend import Busy, Place
from zkcoord.leases.lease import Lease

#: Longest time between two renewals, in seconds. So an outage finds most of a long lease left.
_RENEW_S = 5.0

#: Shortest and longest pause of a waiter without a connection, in seconds.
_NAP_S, _SLEEP_S = 0.2, 3.0


class LongLease(Lease):
    """
    Is renewed after a sixth of the lease, and at least every `_RENEW_S`.

    A command gets TERM a third of the lease before its end. So an outage of a third of the lease ends none, with time
    to spare for the retry: 5 s for `elect`.
    """

    def run(self) -> Steps[None]:
        self.renew_s = min(self.lease_s / 6, _RENEW_S)
        return super().run()


class SparingLease(LongLease):
    """Keeps no connection while others wait before it, and asks less often the longer the line stands still."""

    def run(self) -> Steps[None]:
        try:
            yield from super().run()
        finally:
            self.renewer.pool.keeps_connections = True

    def _pause_s(self, answer: object, now: float) -> float:
        pool = self.renewer.pool
        if not isinstance(answer, Busy):
            return _NAP_S
        pool.keeps_connections = answer.is_next or not (answer.ticket and answer.ahead)
        if pool.keeps_connections:
            return super()._pause_s(answer, now)
        if answer.ahead != self._ahead or not answer.owner:
            self._waits_since = now
        self.is_next, self._ahead, self._place = False, answer.ahead, Place(answer.ticket, 3 * _SLEEP_S)
        pool.disconnect(now)
        return min(_SLEEP_S, max(_NAP_S, now - self._waits_since))

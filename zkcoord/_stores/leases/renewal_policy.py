"""
`RenewalPolicy`: how often a lock on Redis or SQL is renewed, and whether its waiter keeps a connection.

The *lease* is the time for which the store keeps the lock without a renewal.
"""

from typing import NamedTuple


class RenewalPolicy(NamedTuple):
    """
    How one kind of lock is renewed and waited for.

    Attributes:
        renewals: how many renewals fall within one lease.
        longest_renew_s: longest time between two renewals.
        saves_connections: whether a waiter keeps no connection while others wait before it, and polls less
            often the longer the queue does not move.
    """

    renewals: int
    longest_renew_s: float = float("inf")
    saves_connections: bool = False

    def renew_interval_s(self, lease_s: float) -> float:
        """Return the seconds between two renewals."""
        return min(lease_s / self.renewals, self.longest_renew_s)


#: The policy of the locks that users create.
DEFAULT_POLICY = RenewalPolicy(3)

#: Jobs, leaders and commands hold and wait much longer. They renew more often, so that most of the lease is left when
#: an outage begins. A command gets TERM a third of the lease before it expires. It therefore survives an outage of a
#: third of the lease (5 s for `elect`), with time to spare for the retry.
LONG_HOLD_POLICY = RenewalPolicy(6, 5.0)

#: `LONG_HOLD_POLICY` for a process with one lock, on a database that allows few connections.
FEW_CONNECTIONS_POLICY = LONG_HOLD_POLICY._replace(saves_connections=True)

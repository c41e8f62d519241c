"""`RenewalPolicy`: how often a lease is renewed, and whether its waiter keeps a connection."""

from typing import NamedTuple


class RenewalPolicy(NamedTuple):
    """
    Attributes:
        renewals: how many fall within one lease.
        longest_renew_s: longest time between two renewals.
        spares_connections: a waiter keeps no connection while others wait before it, and polls less often the longer
            the queue stands still.
    """

    renewals: int
    longest_renew_s: float = float("inf")
    saves_connections: bool = False

    def renew_interval_s(self, lease_s: float) -> float:
        """Return the seconds between two renewals."""
        return min(lease_s / self.renewals, self.longest_renew_s)


#: The pace of the locks that users create.
DEFAULT_POLICY = RenewalPolicy(3)

#: Jobs, leaders and commands hold and wait much longer. They renew more often, so that most of the lease is left when
#: an outage begins. A command gets TERM a third of the lease before it expires. It therefore survives an outage of a
#: third of the lease (5 s for `elect`), with time to spare for the retry.
LONG_HOLD_POLICY = RenewalPolicy(6, 5.0)

#: The same pace for a process with one lock, on a database that allows few connections.
FEW_CONNECTIONS_POLICY = LONG_HOLD_POLICY._replace(saves_connections=True)

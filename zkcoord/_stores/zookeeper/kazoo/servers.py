"""The order in which a kazoo client that zkcoord has created tries the servers, and how long it waits for each."""

from collections import Counter
from collections.abc import Hashable

#: Host name, IP address and port.
Address = tuple[str, str, int]

#: This many requests for a new session may stay unanswered by chance.
_MAX_UNANSWERED_BY_CHANCE = 2
#: If the servers seem slow, a client waits this many connect timeouts for a new session.
_SLOW_TIMEOUT_MULTIPLIER = 4


class ServerOrder:
    """
    Orders one client's server addresses, and adapts its timeouts to how earlier attempts went.

    Attributes:
        has_other_address: whether there is more than one server to connect to. One host name can stand for several.
        latest: the server of the latest connection; None before the first connection.
    """

    def __init__(self) -> None:
        self.has_other_address: bool = False
        self.latest: Address | None = None
        self._attempts = 0
        self._max_hurried_attempts = 0  # how many of the first attempts get a shorter timeout
        self._minority_size = 0  # half the number of servers, rounded down
        # How many requests for a new session each server has left unanswered since the latest connection.
        self._unanswered: Counter[Hashable] = Counter()

    @property
    def timeout_multiplier(self) -> int:
        """
        How many connect timeouts a server gets to answer a request for a new session.

        Creating a session is a write, which a slow disk delays on all servers, and each retry adds another write. So
        the wait is longer once a majority has not answered. A minority that does not answer may just be frozen, and
        gets the usual timeout.
        """
        is_slow = (
            len(self._unanswered) > self._minority_size
            and self._unanswered.total() > _MAX_UNANSWERED_BY_CHANCE
        )
        return _SLOW_TIMEOUT_MULTIPLIER if is_slow else 1

    def record_no_reply(self, server: Hashable) -> None:
        """Record that a server has accepted the connection, but not answered a request for a new session in time."""
        self._unanswered[server] += 1

    def record_connected(self, server: Address) -> None:
        """Record that the client has connected to a server."""
        self.latest = server
        self._unanswered.clear()

    def begin_attempt(self) -> bool:
        """
        Count an attempt to connect, and return whether it should get a shorter timeout.

        A client that has never connected hurries past the first half of the addresses, rounded down: no more than that
        can be dead in an ensemble that has a quorum. If the next address is slow too, the network is slow, so later
        attempts get the full timeout.
        """
        self._attempts += 1
        return self.latest is None and self._attempts <= self._max_hurried_attempts

    def in_order(self, addresses: list[Address]) -> list[Address]:
        """
        Return the addresses in the order in which to try them, and update the number of servers from them.

        The server of the latest connection comes last, since it may have stopped answering. The others keep their
        order.
        """
        # The IPv4 and the IPv6 address of a name, such as localhost, are one server. So the two kinds of address are
        # counted separately, and the count is the larger one, or the number of names if that is larger still.
        servers = {(ip, port) for _, ip, port in addresses}
        ipv6_count = sum(":" in ip for ip, _ in servers)
        names = {(host, port) for host, _, port in addresses}
        server_count = max(len(names), ipv6_count, len(servers) - ipv6_count)
        self.has_other_address = server_count > 1
        self._minority_size = server_count // 2
        self._max_hurried_attempts = len(addresses) // 2 if self.has_other_address else 0
        return sorted(addresses, key=lambda address: address == self.latest)

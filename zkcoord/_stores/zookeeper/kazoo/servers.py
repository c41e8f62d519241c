"""The order in which a client of zkcoord tries the servers, and how long it waits for each."""

from collections import Counter
from collections.abc import Hashable

#: Host name, IP address and port.
Address = tuple[str, str, int]

#: So many requests for a new session may stay unanswered by chance. After more, a client waits so many times as long.
_BY_CHANCE = 2
_PATIENT = 4


class ServerOrder:
    """
    What a connection knows of its servers.

    Attributes:
        has_choice: whether there is another address to go to. One host name can have several.
        latest: the server of the latest connection.
    """

    def __init__(self) -> None:
        self.has_other_address: bool = False
        self.latest: Address | None = None
        self._attempts = 0
        self._most_dead = 0
        self._minority = 0
        self._unanswered: Counter[Hashable] = Counter()  # each server's, since the latest connection

    @property
    def timeout_multiplier(self) -> int:
        """
        How many connect timeouts a server gets to answer a request for a new session.

        That is a write, which a slow disk delays on all servers, and each retry adds another. A minority that does not
        answer may just be frozen, and is passed as quickly as ever.
        """
        is_slow = len(self._unanswered) > self._minority and self._unanswered.total() > _BY_CHANCE
        return _PATIENT if is_slow else 1

    def record_no_reply(self, server: Hashable) -> None:
        """Note that a server has accepted the connection, but not answered a request for a new session in time."""
        self._unanswered[server] += 1

    def record_connected(self, server: Address) -> None:
        """Note that a server has let the client in."""
        self.latest = server
        self._unanswered.clear()

    def begin_attempt(self) -> bool:
        """
        Count an attempt to connect, and return whether it is to be cut short.

        A new client hurries past as many addresses as can be dead in an ensemble that has a quorum. If the next one is
        slow too, so is the network.
        """
        self._attempts += 1
        return self.latest is None and self._attempts <= self._most_dead

    def in_order(self, found: list[Address]) -> list[Address]:
        """Return the addresses to try; last the one that was just left, since it may be silent."""
        # The IPv4 and the IPv6 address of a name, such as localhost, are one server.
        servers = {(ip, port) for _, ip, port in found}
        in_six = sum(":" in ip for ip, _ in servers)
        names = {(host, port) for host, _, port in found}
        count = max(len(names), in_six, len(servers) - in_six)
        self.has_other_address = count > 1
        self._minority = count // 2
        self._most_dead = len(found) // 2 if self.has_other_address else 0
        return sorted(found, key=lambda one: one == self.latest)

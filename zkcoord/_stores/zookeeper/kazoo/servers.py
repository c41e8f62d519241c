"""The order in which a client of zkcoord tries the servers, and how long it waits for each."""

#: Host name, IP address and port.
Address = tuple[str, str, int]

#: So many requests for a new session may stay unanswered by chance. After more, a client waits so many times as long.
_BY_CHANCE, _PATIENT = 2, 4


class Servers:
    """
    What a connection knows of its servers.

    Attributes:
        has_choice: whether there is another address to go to. One host name can have several.
        latest: the server of the latest connection.
    """

    def __init__(self) -> None:
        self.has_choice: bool = False
        self.latest: Address | None = None
        self._attempts = 0
        self._most_dead = 0
        self._unanswered = 0  # requests for a new session, since the latest connection

    @property
    def patience(self) -> int:
        """
        How many connect timeouts a server gets to answer a request for a new session.

        That is a write, which a slow disk delays on all servers, and each retry adds another. A few servers that do not
        answer may just be frozen, and are passed as quickly as ever.
        """
        return _PATIENT if self._unanswered > max(_BY_CHANCE, self._most_dead) else 1

    def note_unanswered(self) -> None:
        """Note that a server has accepted the connection, but not answered a request for a new session in time."""
        self._unanswered += 1

    def note_connected(self, server: Address) -> None:
        """Note that a server has let the client in."""
        self.latest, self._unanswered = server, 0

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
        self.has_choice = max(len(names), in_six, len(servers) - in_six) > 1
        self._most_dead = len(found) // 2 if self.has_choice else 0
        return sorted(found, key=lambda one: one == self.latest)

"""The order in which a client of zkcoord tries the servers."""

#: Host name, IP address and port.
Address = tuple[str, str, int]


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

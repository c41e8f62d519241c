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
        self._rounds = 0

    @property
    def is_in_first_round(self) -> bool:
        """Whether a new client is in its first round of attempts, and has several servers to choose from."""
        return self.has_choice and self._rounds == 1 and self.latest is None

    def in_order(self, found: list[Address]) -> list[Address]:
        """Begin a round, and return its addresses; last the one that was just left, since it may be silent."""
        self._rounds += bool(found)
        # The IPv4 and the IPv6 address of a name, such as localhost, are one server.
        servers = {(ip, port) for _, ip, port in found}
        in_six = sum(":" in ip for ip, _ in servers)
        names = {(host, port) for host, _, port in found}
        self.has_choice = max(len(names), in_six, len(servers) - in_six) > 1
        return sorted(found, key=lambda one: one == self.latest)

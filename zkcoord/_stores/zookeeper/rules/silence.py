"""When to ping a silent server, and when to leave it."""


class Silence:
    """
    The patience of one connection. The caller passes in all times; `heard_at` is when the server was last heard.

    After a third of the session timeout, a ping is due. If that has no answer for as long, the server is to be left.
    The second wait counts from when the ping was sent, so that a stall of this process is not blamed on the server.
    """

    def __init__(self, timeout_s: float) -> None:
        self.hurried_s: float = timeout_s / 6
        self._pinged_for = self._pinged_at = float("-inf")

    def due(self, heard_at: float, is_hurried: bool) -> float:
        """Return when to ping, or to leave if `is_pinged`. Hurry with locks to lose and another server to go to."""
        since = self._pinged_at if self.is_pinged(heard_at) else heard_at
        return since + self.hurried_s * (1 if is_hurried else 2)

    def is_pinged(self, heard_at: float) -> bool:
        """Whether a ping was sent during this silence."""
        return heard_at == self._pinged_for

    def pinged(self, heard_at: float, moment: float) -> None:
        """Note that a ping had been sent by `moment`."""
        self._pinged_for, self._pinged_at = heard_at, moment

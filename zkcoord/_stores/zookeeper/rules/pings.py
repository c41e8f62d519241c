"""When to ping a server that does not answer, and when to leave it."""

#: Bytes keep arriving as long as their gaps are shorter than this, in seconds: about one retransmission of TCP.
_GAP_S = 0.25


class PingPolicy:
    """
    The patience of one connection. The caller passes in all times.

    Only an answer ends a silence, and `answered_at` is the time of the last one. A server sends watch events even if it
    can serve no request.

    After a third of the session timeout, a ping is due. If that has no answer for as long, the server is to be left,
    but not while bytes keep arriving: the answer may wait behind them. The second wait counts from when the ping was
    sent, so that a stall of this process is not blamed on the server.
    """

    def __init__(self, timeout_s: float) -> None:
        self.short_timeout_s: float = timeout_s / 6
        self._pinged_for = float("-inf")
        self._pinged_at = float("-inf")

    def next_action_at(self, answered_at: float, heard_at: float, is_hurried: bool) -> float:
        """
        Return when to ping, or to leave if `is_pinged`.

        `heard_at` is when the last bytes arrived. Hurry with locks to lose and another server to go to.
        """
        wait_s = self.short_timeout_s * (1 if is_hurried else 2)
        if not self.is_pinged(answered_at):
            return answered_at + wait_s
        return max(self._pinged_at + wait_s, heard_at + min(_GAP_S, wait_s))

    def is_pinged(self, answered_at: float) -> bool:
        """Whether a ping was sent during this silence."""
        return answered_at == self._pinged_for

    def record_ping(self, answered_at: float, moment: float) -> None:
        """Note that a ping had been sent by `moment`."""
        self._pinged_for = answered_at
        self._pinged_at = moment

"""Decides when to ping a ZooKeeper server that does not reply, and when to leave it for another connection."""

#: Bytes count as still arriving while their gaps are shorter than this, in seconds: about one retransmission of TCP.
_MAX_BYTE_GAP_S = 0.25


class PingPolicy:
    """
    When to ping or leave the server of one connection. It has no clock: the caller passes in all times.

    A *silence* is the time since the last reply, which arrived at `last_reply_at`. Only a reply ends a silence,
    since a server sends watch events even if it can serve no request.

    After a third of the session timeout `timeout_s`, a ping is due. If that has no reply for as long, the
    server is to be left, but not while bytes keep arriving: the reply may wait behind them. The second wait
    counts from when the ping was sent, so that a stall of this process is not blamed on the server.
    """

    def __init__(self, timeout_s: float) -> None:
        self.short_timeout_s: float = timeout_s / 6  # the wait in a hurry; the normal wait is twice as long
        self._pinged_for = float("-inf")  # the `last_reply_at` of the silence of the last ping
        self._pinged_at = float("-inf")

    def next_action_at(self, last_reply_at: float, last_received_at: float, is_hurried: bool) -> float:
        """
        Return the time at which to ping, or, if a ping was sent during this silence, at which to leave the server.

        `last_received_at` is when the last bytes arrived. `is_hurried` halves the waits: set it if the session holds
        locks that it could lose, and there is another server to go to.
        """
        wait_s = self.short_timeout_s * (1 if is_hurried else 2)
        if not self.is_pinged(last_reply_at):
            return last_reply_at + wait_s
        return max(self._pinged_at + wait_s, last_received_at + min(_MAX_BYTE_GAP_S, wait_s))

    def is_pinged(self, last_reply_at: float) -> bool:
        """Return whether a ping was sent during the silence that began at `last_reply_at`."""
        return last_reply_at == self._pinged_for

    def record_ping(self, last_reply_at: float, moment: float) -> None:
        """Record that a ping had been sent by `moment`, during the silence that began at `last_reply_at`."""
        self._pinged_for = last_reply_at
        self._pinged_at = moment

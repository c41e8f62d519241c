"""
A delaying proxy that counts round trips, without a clock.

A request belongs to the round trip after the latest one whose reply the client has been given. Replies are delayed, so
that requests which are sent together arrive before the first reply. Heartbeats do not count.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from tests.support.faults.proxy import LENGTH, XID_OPCODE, FaultProxy, Op, _Link, _Pipe
from zkcoord._stores.zookeeper.session import protocol

LISTINGS = {Op.GET_CHILDREN, Op.GET_CHILDREN2}
READS = {Op.EXISTS, Op.GET_DATA, *LISTINGS}
WRITES = {Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.DELETE, Op.SET_DATA, Op.MULTI}


@dataclass
class Cost:
    """What has crossed the wire. Only round trips that have ended count."""

    trips: int = 0
    operations: list[int] = field(default_factory=list)
    trip_of: dict[tuple[_Link, int], int] = field(default_factory=dict, repr=False)

    @property
    def reads(self) -> int:
        return sum(one in READS for one in self.operations)

    @property
    def writes(self) -> int:
        return sum(one in WRITES for one in self.operations)


class TripProxy(FaultProxy):
    _cost: Cost | None = None

    @contextmanager
    def counting(self, delay_s: float = 0.01) -> Iterator[Cost]:
        """Count during a ``with`` block. A client that stalls for `delay_s` can seem to need more round trips."""
        self.delay(to_client=delay_s)
        self._cost = cost = Cost()
        try:
            yield cost
        finally:
            self._cost = None
            self.delay()

    def _may_pass_request(self, link: _Link, pipe: _Pipe) -> bool:
        cost, frame = self._cost, pipe.frames[0][1]
        if cost is not None and pipe.passed and not pipe.is_head_counted:
            xid, opcode = XID_OPCODE.unpack_from(frame, LENGTH.size)
            if not _is_heartbeat(opcode, frame[LENGTH.size + XID_OPCODE.size :]):
                cost.operations.append(opcode)
                cost.trip_of[link, xid] = cost.trips + 1
        return super()._may_pass_request(link, pipe)

    def _may_pass_reply(self, link: _Link, pipe: _Pipe) -> bool:
        if (cost := self._cost) is not None and pipe.passed:
            (xid,) = LENGTH.unpack_from(pipe.frames[0][1], LENGTH.size)
            cost.trips = max(cost.trips, cost.trip_of.pop((link, xid), 0))
        return super()._may_pass_reply(link, pipe)


def _is_heartbeat(opcode: int, body: bytes) -> bool:
    if opcode == Op.MULTI:  # a lone check has 13 bytes on each side of its path
        return body == protocol.pack_check(body[13:-13].decode(errors="replace"))
    return opcode == Op.PING or (opcode == Op.SYNC and body == protocol.pack_text("/"))


class ListingProxy(FaultProxy):
    """
    Counts what is large in a long queue.

    Attributes:
        most_unanswered: the most listings that were on their way at one time.
        reply_bytes: the size of all that the server has sent.
    """

    most_unanswered = reply_bytes = 0

    @property
    def listings(self) -> int:
        return sum(self.requests[one] for one in LISTINGS)

    def _may_pass_request(self, link: _Link, pipe: _Pipe) -> bool:
        passes = super()._may_pass_request(link, pipe)
        unanswered = sum(self._requests[one] - self._answers[one] for one in LISTINGS)
        self.most_unanswered = max(self.most_unanswered, unanswered)
        return passes

    def _may_pass_reply(self, link: _Link, pipe: _Pipe) -> bool:
        passes = super()._may_pass_reply(link, pipe)
        self.reply_bytes += len(pipe.frames[0][1]) if passes else 0
        return passes

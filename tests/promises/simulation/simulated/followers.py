"""
The servers of a simulated ensemble that clients talk to, each with a copy that lags behind.

A server answers reads from its own copy, forwards writes, syncs and connects to the leader (`leader.Quorum`), and tells
it only in answer to its pings which sessions it has heard from. All of that travels on one stream in each direction,
which may stall or break by itself; then the server goes on answering reads for a while, as a real follower does.

Source: ZooKeeper 3.8, ``Learner``, ``Follower``, ``FollowerZooKeeperServer``, ``CommitProcessor``.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from random import Random
from struct import Struct
from typing import TYPE_CHECKING, Protocol

from tests.promises.simulation.simulated.virtual import Stream, Worker
from zkcoord.server.codes import NOTIFICATION_XID, Code, Op, OperationError
from zkcoord.server.prepare import WRITES
from zkcoord.server.records import PathResponse, WatcherEvent
from zkcoord.server.replica import Replica, write_reply_record
from zkcoord.server.requests import Record, Request, encode_reply
from zkcoord.server.sessions import ServerConnection
from zkcoord.server.transactions import EndSession, Transaction

if TYPE_CHECKING:
    from tests.promises.simulation.simulated.leader import Quorum

#: How many streams take no time, but for those to the leader: these give schedules enough variety.
NEAR = 0.7

#: A follower that has not heard from its leader for so many ticks gives up and closes its clients' connections.
SYNC_LIMIT_TICKS = 5


class Peer(Protocol):
    """The client's end of its connections. Everything on one arrives in order."""

    def run(self, act: Callable[..., object], *arguments: object) -> None: ...

    def accepted(self, wire: Wire, session: int, timeout_ms: int, password: bytes) -> None: ...

    def received(self, wire: Wire, frame: bytes) -> None: ...

    def disconnected(self, wire: Wire) -> None: ...


#: What only the leader can answer.
_FORWARDED = frozenset({*WRITES, Op.CLOSE_SESSION, Op.SYNC})

#: The answer to a sync.
SYNCED = PathResponse("/")

_HEADER = Struct(">iiqi")


@lru_cache(maxsize=4096)
def _encode(record: Record) -> bytes:
    return encode_reply(0, 0, 0, record)[_HEADER.size :]


class Wire:
    """One client connection to one server, from the server's side."""

    def __init__(self, server: Server, number: int, peer: Peer, random: Random) -> None:
        self.server = server
        self.peer = peer
        self.link = ServerConnection(number, "10.0.0.1", 0)
        self.up = Stream(server.scheduler, random)
        self._is_near = random.random() < NEAR
        self.down = Stream(server.scheduler, random, NEAR)
        self.is_open = True
        #: Requests that must wait for a write before them, and the writes themselves as their xid.
        self.queue: deque[int | tuple[int, Request]] = deque()
        self.answers: dict[int, tuple[int, int, Record | None]] = {}

    def reply(self, xid: int, error: int, record: Record | None) -> None:
        self.send(xid, self.server.replica.tree.last_zxid, error, record)

    def send(self, xid: int, zxid: int, error: int, record: Record | None) -> None:
        body = b"" if record is None else _encode(record)
        frame = _HEADER.pack(len(body) + 16, xid, zxid, error) + body
        self.down.send(self.peer.run, self.peer.received, self, frame)

    def ask(self, requests: Sequence[tuple[int, Request]]) -> None:
        """The client sends requests, each with its number; they arrive together."""
        # While it still sends, it must not be answered. Later requests wait for a request to the leader.
        is_for_leader = requests[0][1].op in _FORWARDED and not self.server.is_deserted
        if self._is_near and is_for_leader and self.up.is_idle:
            self.server.receive(self, requests)
        else:
            self.up.send(self.server.receive, self, requests)

    def tell(self, act: Callable[..., object], *arguments: object) -> None:
        """Have the client do something."""
        self.down.send(self.peer.run, act, self, *arguments)


class Server:
    """
    One server that clients connect to.

    Args:
        quorum: the leader.
        master: the server from which it gets everything if it is an observer with ``observerMasterPort``.
    """

    def __init__(self, quorum: Quorum, random: Random, master: Server | None = None) -> None:
        self.scheduler = quorum.scheduler
        self.replica = Replica()
        self.up = Stream(self.scheduler, random)
        self.down = Stream(self.scheduler, random, NEAR)
        self.wires: dict[int, Wire] = {}
        self.is_serving = True
        self.is_deserted = False
        #: The longest session time that it grants.
        self.most_timeout_ms: int | None = None
        #: The leader's thread that takes what this server sends.
        self.handler = Worker(self.scheduler)
        #: Has the leader send it something; by way of its master, if it has one.
        self.deliver: Callable[..., None] = self.down.send
        if master is not None:
            self.deliver = partial(master.deliver, self.down.send)
        self._quorum = quorum
        self._master = master
        self._random = random
        self._heard: set[int] = set()
        self._outage = 0
        self._frozen_until = 0.0
        if master is not None:
            self._ping_from_master()

    # --- clients

    def open(self, peer: Peer, random: Random) -> Wire | None:
        """Accept a connection; None when the server does not serve."""
        if not self.is_serving:
            return None
        if not self.wires:
            self.deliver(self._catch_up)
        wire = Wire(self, self._quorum.next_number(), peer, random)
        self.wires[wire.link.number] = wire
        wire.up.stall(self._frozen_until)
        return wire

    def connect(
        self, wire: Wire, last_zxid: int, timeout_ms: int, session: int, password: bytes | None
    ) -> None:
        """A Connect has arrived."""
        if not wire.is_open:
            return
        if last_zxid > self.replica.tree.last_zxid:
            self.drop(wire)
            return
        if self.is_deserted:
            if session:  # as far as it knows, all is well
                self.accept(wire, session, timeout_ms, password or b"")
            return
        if self.most_timeout_ms is not None:
            timeout_ms = min(timeout_ms, self.most_timeout_ms)
        self._forward(self._quorum.connect, self, wire, timeout_ms, session, password)

    def accept(self, wire: Wire, session: int, timeout_ms: int, password: bytes) -> None:
        """The quorum has answered a Connect; session 0 says that it is gone."""
        if wire.is_open:
            wire.link.session_id, wire.link.timeout_ms = session, timeout_ms
            wire.tell(wire.peer.accepted, session, timeout_ms, password)
            if not session:
                self.drop(wire)

    def receive(self, wire: Wire, requests: Sequence[tuple[int, Request]]) -> None:
        """Requests have arrived, which were sent together."""
        for xid, request in requests:
            if not wire.is_open:
                return
            self._heard.add(wire.link.session_id)
            if self.is_deserted and request.op == Op.SYNC and not wire.queue:
                wire.reply(xid, Code.OK, SYNCED)
            elif self.is_deserted and request.op == Op.MULTI and self._quorum.limits.has_two_majorities:
                result, _ = self.replica.apply(self._quorum.propose(wire, request))
                wire.reply(xid, result.error, write_reply_record(result))
            elif request.op in _FORWARDED:
                wire.queue.append(xid)
                self._forward(self._quorum.receive, self, wire, xid, request)
            elif wire.queue:
                wire.queue.append((xid, request))
            else:
                self._read(wire, xid, request)

    def drop(self, wire: Wire) -> None:
        """Close a connection, after what was sent on it."""
        if wire.is_open:
            wire.is_open = False
            del self.wires[wire.link.number]
            self.replica.watches.remove_watcher(wire.link.number)
            wire.tell(wire.peer.disconnected)

    def hang_up(self, wire: Wire) -> None:
        """The client has closed a connection; what is on its way is lost."""
        wire.up.cut()
        wire.down.cut()
        if wire.is_open:
            wire.is_open = False
            del self.wires[wire.link.number]
            self.replica.watches.remove_watcher(wire.link.number)

    def _read(self, wire: Wire, xid: int, request: Request) -> None:
        try:
            record, error = self.replica.read(request.op, request.body, wire.link), int(Code.OK)
        except OperationError as failure:
            record, error = None, failure.code
        wire.reply(xid, error, record)

    # --- the quorum

    def _forward(self, act: Callable[..., object], *arguments: object) -> None:
        """Have the leader do something."""
        if self._master is not None:
            self.up.send(self._master._forward, act, *arguments)
        elif not self.is_deserted:
            self.up.send(self.handler.run, act, *arguments)

    def ping(self) -> None:
        """The leader pings it; an observer behind another server is pinged by that."""
        if self._master is None:
            self.down.send(self.pinged)

    def pinged(self) -> None:
        """A ping has arrived. The answer says which sessions were heard from since the last one."""
        heard, self._heard = self._heard, set()
        if self._random.random() < self._quorum.limits.lost_notes:
            heard.clear()
        if self._master is not None:
            self.up.send(self._master._heard.update, heard)
        elif heard:
            self._forward(self._quorum.touch, heard)

    def _ping_from_master(self) -> None:
        self.down.send(self.pinged)
        self.scheduler.after(self._quorum.tick_s / 2, self._ping_from_master)

    def _catch_up(self) -> None:
        """Take in what was committed while it had no clients: it is not sent that."""
        for transaction in self._quorum.log[self.replica.tree.last_zxid :]:
            self.apply(transaction, None)

    def apply(self, transaction: Transaction, asker: tuple[Wire, int] | None) -> None:
        """The next commit has arrived; out of its turn only while, or right after, this server was away."""
        if self.is_deserted or transaction.zxid != self.replica.tree.last_zxid + 1:
            return
        result, events = self.replica.apply(transaction)
        for watcher, type_, path, _ in events:
            self.wires[watcher].send(NOTIFICATION_XID, -1, 0, WatcherEvent(type_, 3, path))
        if asker is not None:
            wire, xid = asker
            self.answer(wire, xid, transaction.zxid, result.error, write_reply_record(result))
        if isinstance(transaction.change, EndSession):
            for wire in list(self.wires.values()):
                if wire.link.session_id == transaction.session:
                    self.drop(wire)

    def answer(self, wire: Wire, xid: int, zxid: int, error: int, record: Record | None) -> None:
        """Answer a write or sync, and the reads that had to wait for it."""
        if not wire.is_open:
            return
        queue, answers = wire.queue, wire.answers
        answers[xid] = zxid, error, record
        while queue:
            head = queue[0]
            if isinstance(head, tuple):
                self._read(wire, *head)
            elif head in answers:
                wire.send(head, *answers.pop(head))
            else:
                return
            queue.popleft()

    # --- faults

    def cut_off(self, length_s: float, *, up: bool = True, down: bool = True) -> None:
        """Stall the link to the leader, or one direction; past the sync limit the server gives up until it is back."""
        if self._master is not None:
            self._master.cut_off(length_s, up=up, down=down)
            return
        until = self.scheduler.now + length_s
        for stream in [self.up] * up + [self.down] * down:
            stream.stall(until)
        limit_s = SYNC_LIMIT_TICKS * self._quorum.tick_s
        if length_s > limit_s:
            self.scheduler.after(limit_s, self.stop, until)

    def freeze(self, until: float) -> None:
        """Let nothing in or out before then; past the sync limit it wakes up to find that the leader gave it up."""
        self._frozen_until = until
        if until - self.scheduler.now > SYNC_LIMIT_TICKS * self._quorum.tick_s:
            self.scheduler.at(until, self.stop, until)
        ends: list[Server | Wire] = [self, *self.wires.values()]
        for end in ends:
            end.up.stall(until)
            end.down.stall(until)

    def desert(self, until: float) -> None:
        """
        It was the leader, and the others have elected a new one without it.

        Until the sync limit it takes sessions back, answers reads and syncs, and commits nothing.
        """
        self._outage += 1
        outage = self._outage
        self.up.cut()
        self.down.cut()
        self.is_deserted = True

        def find_out() -> None:
            if outage == self._outage:
                self.stop(until)

        self.scheduler.after(SYNC_LIMIT_TICKS * self._quorum.tick_s, find_out)

    def stop(self, until: float) -> None:
        """Close all connections and serve nobody until then; what was on its way to or from the leader is lost."""
        self._outage += 1
        outage = self._outage
        self.is_serving = self.is_deserted = False
        self.up.cut()
        self.down.cut()
        self._heard.clear()
        for wire in list(self.wires.values()):
            self.drop(wire)

        def resume() -> None:
            if outage == self._outage:
                self.is_serving = True

        self.scheduler.at(until, resume)

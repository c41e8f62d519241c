"""
The leader of a simulated ensemble with its majority: it alone orders writes, and tracks sessions.

Only the answer to a ping, or a Connect, touches a session. The leader has a thread for each server, one that pings and
one that ends sessions; after a pause, each does its overdue work when it comes to it. `Limits` has what the deadline
rule assumes, and can be turned past it.

Source: ZooKeeper 3.8, ``Leader``, ``LearnerHandler``, ``SessionTrackerImpl``.
"""

from collections.abc import Callable
from random import Random

from tests.promises.simulation.simulated.followers import SYNCED, Server, Wire
from tests.promises.simulation.simulated.plan import Limits
from tests.promises.simulation.simulated.virtual import Scheduler, Worker
from zkcoord.server.codes import Code, Op
from zkcoord.server.engine import ServerEngine, Settings
from zkcoord.server.records import PathVersionRequest
from zkcoord.server.requests import MultiRequest, MultiResponse, Output, Request, error_result, ok_result
from zkcoord.server.sessions import ServerConnection, password_of
from zkcoord.server.transactions import ChangeResult, EndSession, OpenSession, Transaction

#: Ctimes are on a clock that began with the Unix epoch.
EPOCH_S = 1_700_000_000.0


#: Answers to a check of one node.
_PASSED = MultiResponse((ok_result(Op.CHECK, None),))
_FAILED = MultiResponse((error_result(Code.NO_NODE),))


class _Leader(ServerEngine):
    """The engine, with a list of what it has committed, and ends of sessions that take their time."""

    log: list[Transaction]
    on_ending: Callable[[int], object]

    def commit(self, transaction: Transaction) -> tuple[ChangeResult, list[Output]]:
        self.log.append(transaction)
        return super().commit(transaction)

    def expire(self, session_id: int, now: float) -> list[Output]:
        """From now on the session can neither write nor be touched; a majority has yet to agree to its end."""
        if session_id in self.sessions.sessions:
            self.sessions.end(session_id)
            self.on_ending(session_id)
        return []


class Quorum:
    """
    The leader and its majority.

    Args:
        scheduler: the time.
        tick_s: tickTime.
        servers: how many clients may connect to.
        random: decides on delays.
        limits: what may be wrong at most.
    """

    def __init__(
        self, scheduler: Scheduler, tick_s: float, servers: int, random: Random, limits: Limits
    ) -> None:
        self.scheduler = scheduler
        self.tick_s = tick_s
        self._offset = random.uniform(0.0, tick_s)  # where in a tick the clock begins
        # A session may end from T after it was touched. A real leader ends those that are due once a tick.
        settings = Settings(
            tick_time=0.01,
            container_check_interval=6 * tick_s,
            min_session_timeout=2 * tick_s,
            max_session_timeout=20 * tick_s,
        )
        self.engine = _Leader(self._clock(), settings, first_session_id=1)
        #: Every transaction, the one of zxid n at n - 1.
        self.log: list[Transaction] = []
        self.engine.log = self.log
        self.engine.on_ending = self._begin_end
        self.limits = limits
        self._random = random
        self._ending: dict[int, None] = {}
        #: The server that each session is connected to. Requests from another one are refused.
        self._homes: dict[int, Server] = {}
        self._ends_at = 0.0
        self._pinger, self._expirer = Worker(scheduler), Worker(scheduler)
        self._sent = 0
        self._numbers = 0
        self._due: float | None = None
        self.servers = [Server(self, random)]
        for i in range(1, servers):
            master = self.servers[0] if limits.has_observer_master and i == 1 else None
            self.servers.append(Server(self, random, master))
        scheduler.after(random.uniform(0.0, tick_s / 2), self._pinger.run, self._ping)

    def next_number(self) -> int:
        self._numbers += 1
        return self._numbers

    def _clock(self) -> float:
        return EPOCH_S + self._offset + self.scheduler.now

    def _commit(self, transaction: Transaction) -> None:
        self.engine.commit(transaction)

    def _spread(self, server: Server | None = None, asker: tuple[Wire, int] | None = None) -> None:
        """Send new commits to all servers with clients; the one that forwarded the newest is told who asked."""
        log, first = self.log, self._sent
        self._sent = len(log)
        for transaction in log[first:]:
            is_newest = transaction is log[-1]
            for each in self.servers:
                if each.wires:
                    each.deliver(each.apply, transaction, asker if is_newest and each is server else None)
        self._plan_tick()

    def _plan_tick(self) -> None:
        due = self.engine.next_deadline()
        if due is not None and (self._due is None or due < self._due):
            self._due = due
            self.scheduler.at(due - EPOCH_S - self._offset + 1e-4, self._expirer.run, self._tick, due)

    def _tick(self, due: float) -> None:
        if due == self._due:
            self._due = None
            self.engine.tick(self._clock())
            self._spread()

    def _ping(self) -> None:
        """Ask each server which sessions it has heard from; those without clients have nothing to say."""
        for server in self.servers:
            if server.wires or self.limits.has_observer_master:
                server.ping()
        late_s = self._random.uniform(0.0, self.limits.late_ping) * self.tick_s / 2
        self.scheduler.after(self.tick_s / 2 + late_s, self._pinger.run, self._ping)

    def _begin_end(self, session: int) -> None:
        self._ending[session] = None
        end_at = max(self._ends_at, self.scheduler.now + self._random.uniform(0.0, 0.01))
        self.scheduler.at(end_at, self._expirer.run, self._end, session)

    def _end(self, session: int) -> None:
        if session in self._ending:
            del self._ending[session]
            self._commit(self._transaction(session, EndSession()))
            self._spread()

    # --- what servers forward

    def connect(
        self, server: Server, wire: Wire, timeout_ms: int, session: int, password: bytes | None
    ) -> None:
        """Open a session, or let one move here."""
        sessions, settings = self.engine.sessions, self.engine.settings
        timeout_ms = min(settings.max_timeout_ms, max(settings.min_timeout_ms, timeout_ms))
        now_ms = int(self._clock() * 1000)
        if session == 0:
            session = sessions.next_id()
            sessions.open(session, timeout_ms, now_ms)
            self._homes[session] = server
            self._commit(self._transaction(session, OpenSession(timeout_ms)))
            self._spread()
        elif sessions.is_password(session, password) and sessions.touch(session, timeout_ms, now_ms):
            self._homes[session] = server
        else:
            session = timeout_ms = 0
        self._plan_tick()
        server.deliver(server.accept, wire, session, timeout_ms, password_of(session))

    def receive(self, server: Server, wire: Wire, xid: int, request: Request) -> None:
        """Order a write, or answer a sync."""
        session = wire.link.session_id
        if request.op == Op.SYNC:  # also for a session that is ending
            server.deliver(server.answer, wire, xid, len(self.log), Code.OK, SYNCED)
            return
        if session not in self.engine.sessions.sessions or self._homes[session] is not server:
            server.deliver(server.drop, wire)
            return
        body = request.body
        if isinstance(body, MultiRequest) and len(body.operations) == 1 and body.operations[0].op == Op.CHECK:
            # It changes nothing, so the others need not hear of it; but nobody without a majority answers it.
            is_there = self.engine.replica.tree.find(body.operations[0].body[0]) is not None
            answer = _PASSED if is_there else _FAILED
            server.deliver(server.answer, wire, xid, len(self.log), Code.OK, answer)
            return
        self._commit(self.propose(wire, request))
        if request.op == Op.CLOSE_SESSION:
            self.engine.sessions.end(session)
        self._spread(server, (wire, xid))

    def propose(self, wire: Wire, request: Request) -> Transaction:
        """What a write would do."""
        return self.engine.propose(wire.link, request, self._clock())

    def touch(self, heard: set[int]) -> None:
        """A server has heard from these sessions."""
        now_ms = int(self._clock() * 1000)
        for session in heard:
            known = self.engine.sessions.sessions.get(session)
            if known is not None:
                self.engine.sessions.touch(session, known.timeout_ms, now_ms)

    def _transaction(self, session: int, change: OpenSession | EndSession) -> Transaction:
        return Transaction(len(self.log) + 1, session, int(self._clock() * 1000), change)

    # --- faults

    def pause(self, length_s: float) -> None:
        """The leader stands still; not again before it has done what was overdue after the last time."""
        threads = [self._pinger, self._expirer, *(server.handler for server in self.servers)]
        if not any(thread.is_paused for thread in threads):
            last = self._random.choice(threads[:2])
            for thread in threads:
                thread.pause(length_s + (self.limits.catch_up_s if thread is last else 0.0))

    def delay_ends(self, length_s: float) -> None:
        """No majority agrees to the end of a session for a while."""
        self._ends_at = self.scheduler.now + length_s

    def end_session(self, session: int) -> None:
        """End a session from outside, at once."""
        self.engine.expire(session, self._clock())
        self._end(session)

    def delete(self, path: str) -> bool:
        """An operator deletes a node; False when there is none."""
        node = self.engine.replica.tree.find(path)
        if node is None or node.children:
            return False
        request = Request(1, Op.DELETE, PathVersionRequest(path, -1))
        self._commit(self.engine.propose(ServerConnection(0, "10.0.0.9", 0), request, self._clock()))
        self._spread()
        return True

    def elect(self, length_s: float, deserted: Server | None = None) -> None:
        """
        The leader is lost: nobody serves for a while, and its successor gives every session its whole time.

        Args:
            length_s: how long it takes.
            deserted: that was the leader, and does not know of it.
        """
        until = self.scheduler.now + length_s
        for server in self.servers:
            if server is not deserted:
                server.stop(until)
        self._due = float("-inf")  # nothing expires meanwhile
        for session in list(self._ending):
            self._end(session)

        def serve() -> None:
            self._due = None
            self.touch(set(self.engine.sessions.sessions))
            self._plan_tick()

        self.scheduler.at(until - 1e-6, serve)

    def paths(self) -> list[str]:
        """All nodes, for checks."""
        found, stack = [], ["/"]
        while stack:
            path = stack.pop()
            node = self.engine.replica.tree.find(path)
            for name in (node.children or ()) if node else ():
                child = f"{path.rstrip('/')}/{name}"
                found.append(child)
                stack.append(child)
        return found

    def watched(self) -> list[str]:
        """Paths that anybody watches, for checks."""
        return [path for server in self.servers for path in server.replica.watches.data.by_path]

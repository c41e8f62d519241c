"""
The embedded server's records of connections and sessions, with the sessions' ids, passwords and timeouts.

A session outlives a connection: a client resumes it on a new connection with its id and password. A *tick* is
ZooKeeper's unit of time. As in a real server, a session expires at the end of a tick, so up to one tick after its
timeout. Nothing here reads a clock: the engine, which handles the requests, has to poll for expired sessions and end
them.

Source: ZooKeeper 3.8, ``SessionTrackerImpl``, ``ExpiryQueue``.
"""

import hashlib
import hmac
from dataclasses import dataclass, field

from zkcoord.server.records import Id

PASSWORD_BYTES = 16
NO_PASSWORD = bytes(PASSWORD_BYTES)

# ZooKeeper combines this constant with a session's id to seed the generator of its password.
_PASSWORD_SEED = 0xB3415C00
# The parameters of java.util.Random, a linear congruential generator with 48 bits of state.
_RANDOM_MULTIPLIER = 0x5DEECE66D
_RANDOM_INCREMENT = 0xB


@dataclass(slots=True)
class ServerConnection:
    """
    One client connection.

    Attributes:
        number: the id that the engine's caller has given to the connection. The watch tables use it too.
        address: the client's address, without the port.
        opened_ms: when the connection was opened.
        port: the client's port.
        session_id: 0 until the client has a session.
        timeout_ms: the negotiated session timeout.
        auth: the ids that ACLs are checked against: the client's address and its logins.
        received: how many requests the client has sent.
        sent: how many replies and watch events the server has sent to it.
        last_op: the latest request's operation. Only monitoring commands, such as ``cons``, show it.
        last_xid: the client's number for that request, also for monitoring.
        last_zxid: the transaction number in the latest reply, also for monitoring.
        last_reply_ms: when the server handled the latest request.
    """

    number: int
    address: str
    opened_ms: int
    port: int = 0
    session_id: int = 0
    timeout_ms: int = 0
    auth: list[Id] = field(default_factory=list)
    received: int = 0
    sent: int = 0
    last_op: int = 0
    last_xid: int = 0
    last_zxid: int = 0
    last_reply_ms: int = 0


@dataclass(slots=True)
class LiveSession:
    """
    A session that has not been closed or expired yet.

    Attributes:
        id: the session's id.
        timeout_ms: the session timeout, as negotiated when the client last connected.
        due_ms: when the session expires unless the client sends something; always the end of a tick.
    """

    id: int
    timeout_ms: int
    due_ms: int


def password_of(session_id: int) -> bytes:
    """
    Return a session's password, computed as in a real server, so that sessions survive a move to one.

    It offers no protection: anyone can compute it from the id, with the algorithm of java.util.Random.
    """
    mask = (1 << 48) - 1
    seed = (session_id ^ _PASSWORD_SEED ^ _RANDOM_MULTIPLIER) & mask
    password = bytearray()
    while len(password) < PASSWORD_BYTES:
        seed = (seed * _RANDOM_MULTIPLIER + _RANDOM_INCREMENT) & mask
        # As in Java's ``nextBytes``, each step yields the upper 32 bits of the state, the lowest byte first.
        password += (seed >> 16).to_bytes(4, "little")
    return bytes(password)


class SessionTracker:
    """
    All live sessions.

    Args:
        tick_ms: the length of a tick.
        first_id: the id of the first session.
        secret: a key for the passwords; None = use those of a real server.
    """

    def __init__(self, tick_ms: int, first_id: int, secret: bytes | None = None) -> None:
        self.sessions: dict[int, LiveSession] = {}
        self._tick_ms = tick_ms
        self._next_id = first_id
        self._secret = secret
        # The session ids by the time at which they expire. Each inner dict is an ordered set.
        self._ids_by_due_ms: dict[int, dict[int, None]] = {}

    def password(self, session_id: int) -> bytes:
        """Return a session's password. With a secret, it cannot be derived from the id."""
        plain = password_of(session_id)
        if self._secret is None:
            return plain
        return hashlib.blake2b(plain, key=self._secret, digest_size=len(plain)).digest()

    def is_password(self, session_id: int, password: bytes | None) -> bool:
        """Whether this is the password for that id. The session may have ended."""
        return password is not None and hmac.compare_digest(password, self.password(session_id))

    def next_id(self) -> int:
        """Return an id for a new session."""
        session_id = self._next_id
        self._next_id += 1
        return session_id

    def open(self, session_id: int, timeout_ms: int, now_ms: int) -> None:
        """Add a session."""
        self.sessions[session_id] = LiveSession(session_id, timeout_ms, 0)
        self.touch(session_id, timeout_ms, now_ms)

    def touch(self, session_id: int, timeout_ms: int, now_ms: int) -> bool:
        """Restart a session's timeout; False if the session has ended."""
        session = self.sessions.get(session_id)
        if session is None:
            return False
        session.timeout_ms = timeout_ms
        # Round up to the end of the tick in which the timeout ends.
        due_ms = ((now_ms + timeout_ms) // self._tick_ms + 1) * self._tick_ms
        if due_ms != session.due_ms:
            self._unschedule_expiry(session)
            session.due_ms = due_ms
            self._ids_by_due_ms.setdefault(due_ms, {})[session_id] = None
        return True

    def end(self, session_id: int) -> None:
        """Remove a session, if it exists. The engine deletes its ephemeral nodes separately."""
        session = self.sessions.pop(session_id, None)
        if session is not None:
            self._unschedule_expiry(session)

    def expired_ids(self, now_ms: int) -> list[int]:
        """Return the ids of expired sessions, the oldest expiry first."""
        ticks = sorted(due_ms for due_ms in self._ids_by_due_ms if due_ms <= now_ms)
        return [session_id for due_ms in ticks for session_id in self._ids_by_due_ms[due_ms]]

    def next_due_ms(self) -> int | None:
        """When the next session expires; None if there are no sessions."""
        return min(self._ids_by_due_ms, default=None)

    def ids_by_expiry(self) -> list[tuple[int, list[int]]]:
        """Return the ids of all sessions, grouped by the time at which they expire, earliest first."""
        return [(due_ms, list(self._ids_by_due_ms[due_ms])) for due_ms in sorted(self._ids_by_due_ms)]

    def _unschedule_expiry(self, session: LiveSession) -> None:
        """Remove a session from the table of expiry times, if it is there."""
        ids = self._ids_by_due_ms.get(session.due_ms)
        if ids is not None and session.id in ids:
            del ids[session.id]
            if not ids:
                del self._ids_by_due_ms[session.due_ms]

"""
The addresses of the servers' host names. An outage of DNS must not cost the session.

Each attempt to connect looks its host up again, since servers move. The look-up runs on a thread of its own, and the
attempt goes to the last known address unless the answer comes at once. A late answer serves the next attempt.
"""

import logging
import random
import socket
import threading
from collections.abc import Iterable
from contextlib import suppress

from zkcoord._runtime import process
from zkcoord._runtime.callbacks import log_later
from zkcoord._runtime.clock import now
from zkcoord._runtime.log import get_logger
from zkcoord._stores.zookeeper.kazoo.servers import Address

log = get_logger("session")

#: An attempt waits so many seconds for a new answer, if it has an earlier one to fall back on.
AT_ONCE_S = 0.05


class _HostName:
    """
    One host name.

    Attributes:
        ips: from the last answer that had any.
        error: why the last look-up failed; None if it did not.
    """

    def __init__(self, host: str, port: int) -> None:
        self.host = host
        self.port = port
        self._is_literal = _is_ip(host)
        self.ips: list[str] = [host] if self._is_literal else []
        self.error: OSError | None = None
        self._thread: threading.Thread | None = None
        self._asked_at = float("-inf")

    @property
    def is_denied(self) -> bool:
        """Whether DNS has said that there is no such name."""
        return self.error is not None and self.error.errno == socket.EAI_NONAME

    def ask(self) -> None:
        """Begin a look-up, unless one is under way or has just been made."""
        is_asking = self._thread is not None and self._thread.is_alive()
        if not (self._is_literal or is_asking or now() < self._asked_at + AT_ONCE_S):
            self._asked_at = now()
            self._thread = None
            thread = threading.Thread(target=self._look_up, name="zkcoord-dns", daemon=True)
            with suppress(RuntimeError):  # the system has no thread left
                self._thread = thread if process.start(thread) else None
            if self._thread is None and not self.ips:
                self._look_up()

    def wait(self, patience_s: float) -> None:
        """Wait for the look-up, until it is `patience_s` old."""
        if self._thread is not None:
            self._thread.join(max(0.0, self._asked_at + patience_s - now()))

    def _look_up(self) -> None:
        try:
            answer = socket.getaddrinfo(self.host, self.port, 0, 0, socket.IPPROTO_TCP)
        except OSError as error:
            self.error = error.with_traceback(None)
            return
        old = self.ips
        new = list(dict.fromkeys(str(one[4][0]) for one in answer))
        self.ips = new or old
        self.error = None
        if new and (gone := [ip for ip in old if ip not in new]):
            current = next((ip for ip in new if ip not in old), new[0])
            log_later(log, "host.moved", logging.INFO, host=self.host, old=gone[0], new=current)


class AddressBook:
    """
    The addresses of one client's servers. For its connection's thread.

    Args:
        patience_s: longest wait for a look-up before the first connection, when no address is known yet.
    """

    def __init__(self, patience_s: float) -> None:
        self._patience_s = patience_s
        self._names: dict[tuple[str, int], _HostName] = {}

    def addresses_of(self, hosts: Iterable[tuple[str, int]], logger: logging.Logger) -> list[Address]:
        """Return the addresses for one round of attempts, in random order. `logger` hears of hosts without any."""
        is_first = not any(name.ips for name in self._names.values())
        names = [self._name(host.strip(), port) for host, port in hosts]
        for name in names:
            name.ask()
        for name in names:
            name.wait(self._patience_s if is_first else AT_ONCE_S)
            if not name.ips:
                logger.warning("Cannot resolve %s: %s", name.host, name.error or "DNS has not answered yet")
        # If DNS works and denies a name, its old address may belong to another machine by now.
        works = any(name.ips and name.error is None and not _is_ip(name.host) for name in names)
        usable = [name for name in names if not (works and name.is_denied)]
        found = [(name.host, ip, name.port) for name in usable for ip in name.ips]
        random.shuffle(found)
        return found

    def current_address(self, host: str, address: tuple[str, int]) -> tuple[str, int]:
        """Return `address`, unless `host` is known to have moved: then its new one."""
        name = self._name(host, address[1])
        name.ask()
        name.wait(AT_ONCE_S)
        ips = name.ips
        return address if not ips or address[0] in ips else (random.choice(ips), address[1])

    def _name(self, host: str, port: int) -> _HostName:
        if (host, port) not in self._names:
            self._names[host, port] = _HostName(host, port)
        return self._names[host, port]


def _is_ip(host: str) -> bool:
    try:
        socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)
    except OSError:
        return False
    return True

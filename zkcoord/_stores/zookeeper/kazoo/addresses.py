"""
Resolves the servers' host names, and remembers their addresses, so that an outage of DNS does not cost the session.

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

#: Seconds that an attempt waits for a new answer from DNS, if it has an earlier answer to fall back on.
AT_ONCE_S = 0.05


class _HostName:
    """
    One host name, with its last known IP addresses. A name that is itself an IP address is never looked up.

    Attributes:
        ips: the addresses from the last answer that had any.
        error: why the last look-up failed; None if it did not.
    """

    def __init__(self, host: str, port: int) -> None:
        self.host = host
        self.port = port
        self._is_literal = _is_ip(host)
        self.ips: list[str] = [host] if self._is_literal else []
        self.error: OSError | None = None
        self._thread: threading.Thread | None = None  # the thread of the latest look-up
        self._started_at = float("-inf")  # when the latest look-up began

    @property
    def is_denied(self) -> bool:
        """Whether DNS has said that there is no such name."""
        return self.error is not None and self.error.errno == socket.EAI_NONAME

    def start_look_up(self) -> None:
        """
        Start a look-up on a new thread, unless a look-up is in progress or has just been started.

        If no thread can be started and no address is known, do the look-up on the calling thread.
        """
        is_in_progress = self._thread is not None and self._thread.is_alive()
        if not (self._is_literal or is_in_progress or now() < self._started_at + AT_ONCE_S):
            self._started_at = now()
            self._thread = None
            thread = threading.Thread(target=self._look_up, name="zkcoord-dns", daemon=True)
            with suppress(RuntimeError):  # the system has no thread left
                # `process.start` returns False if the process is exiting.
                self._thread = thread if process.start(thread) else None
            if self._thread is None and not self.ips:
                self._look_up()

    def wait(self, timeout_s: float) -> None:
        """Wait for the latest look-up, at most until `timeout_s` after its start."""
        if self._thread is not None:
            self._thread.join(max(0.0, self._started_at + timeout_s - now()))

    def _look_up(self) -> None:
        """Query DNS, which blocks, and update `ips` and `error`. Log it if the host has lost one of its addresses."""
        try:
            answer = socket.getaddrinfo(self.host, self.port, 0, 0, socket.IPPROTO_TCP)
        except OSError as error:
            self.error = error.with_traceback(None)
            return
        old_ips = self.ips
        # Item 4 is the socket address, which begins with the IP address. The dict removes duplicates, and keeps the
        # order.
        new_ips = list(dict.fromkeys(str(address_info[4][0]) for address_info in answer))
        self.ips = new_ips or old_ips
        self.error = None
        if new_ips and (lost_ips := [ip for ip in old_ips if ip not in new_ips]):
            replacement = next((ip for ip in new_ips if ip not in old_ips), new_ips[0])
            log_later(log, "host.moved", logging.INFO, host=self.host, old=lost_ips[0], new=replacement)


class AddressBook:
    """
    The addresses of one client's servers. Only the client's connection thread may use it.

    Args:
        first_timeout_s: the longest wait for a look-up while no address of any server is known.
    """

    def __init__(self, first_timeout_s: float) -> None:
        self._first_timeout_s = first_timeout_s
        self._names: dict[tuple[str, int], _HostName] = {}

    def addresses_of(self, hosts: Iterable[tuple[str, int]], logger: logging.Logger) -> list[Address]:
        """
        Return the addresses for one round of attempts, in random order. Warn on `logger` of each host without one.

        The client calls this before it tries all servers in turn. The names are looked up in parallel. Only while no
        address at all is known does this wait long for DNS, since there is then nothing else to try.
        """
        is_none_known = not any(name.ips for name in self._names.values())
        names = [self._host_name(host.strip(), port) for host, port in hosts]
        for name in names:
            name.start_look_up()
        for name in names:
            name.wait(self._first_timeout_s if is_none_known else AT_ONCE_S)
            if not name.ips:
                logger.warning("Cannot resolve %s: %s", name.host, name.error or "DNS has not answered yet")
        # If DNS works and denies a name, its old address may belong to another machine by now. DNS counts as working if
        # the last look-up of some name has succeeded.
        is_dns_working = any(name.ips and name.error is None and not _is_ip(name.host) for name in names)
        usable = [name for name in names if not (is_dns_working and name.is_denied)]
        addresses = [(name.host, ip, name.port) for name in usable for ip in name.ips]
        random.shuffle(addresses)
        return addresses

    def current_address(self, host: str, address: tuple[str, int]) -> tuple[str, int]:
        """
        Return `address`, a pair of IP address and port; or a new address of `host`, if the host is known to have moved.

        The client calls this before each attempt, since the answer of `addresses_of` may be outdated by then.
        """
        name = self._host_name(host, address[1])
        name.start_look_up()
        name.wait(AT_ONCE_S)
        ips = name.ips
        return address if not ips or address[0] in ips else (random.choice(ips), address[1])

    def _host_name(self, host: str, port: int) -> _HostName:
        """Return the `_HostName` for a host and port, which is created at its first use."""
        if (host, port) not in self._names:
            self._names[host, port] = _HostName(host, port)
        return self._names[host, port]


def _is_ip(host: str) -> bool:
    try:
        socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)
    except OSError:
        return False
    return True

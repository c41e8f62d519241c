"""
The base class and errors of the real ZooKeeper servers that tests use, and functions that query such a server.

A *four-letter word* is a plain-text monitoring command, such as ``srvr`` or ``mntr``, that is sent to the client port.
"""

import socket
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Self

from zkcoord._runtime import clock

# A JVM starts in about a second, but took ten on a busy machine with two cores.
START_TIMEOUT_S = 60.0


class NoZooKeeperError(RuntimeError):
    """No real ZooKeeper was found. The message lists what was tried and how to install one."""


class ServerStartError(RuntimeError):
    """A server did not start. The message ends with the last lines of its log."""


class PortTakenError(ServerStartError):
    """Another process took the port before the server could."""


class Server(ABC):
    """A real ZooKeeper for tests: installed, in a container, or already running."""

    _hosts = ""

    @property
    def hosts(self) -> str:
        """The connection string."""
        return self._hosts

    @property
    @abstractmethod
    def description(self) -> str:
        """One line for the test report."""

    @abstractmethod
    def start(self) -> Self:
        """Return once clients can connect; raises ServerStartError if they cannot."""

    @abstractmethod
    def stop(self) -> None:
        """Stop the server, unless it was running before."""

    def four_letter(self, word: str, timeout: float = 5.0) -> str:
        """Send a four-letter word to the first server and return the answer."""
        host, port = first_address(self.hosts)
        return four_letter(host, port, word, timeout)

    def mntr(self) -> dict[str, str]:
        """Return the first server's values in ``mntr`` by name."""
        return parse_mntr(self.four_letter("mntr"))


def four_letter(host: str, port: int, word: str, timeout: float = 5.0) -> str:
    """Send a four-letter word (``ruok``, ``srvr``, ``mntr``, ``wchs``, …) and return the answer."""
    with socket.create_connection((host, port), timeout) as connection:
        connection.settimeout(timeout)
        connection.sendall(word.encode("ascii"))
        parts = []
        while part := connection.recv(65536):
            parts.append(part)
    return b"".join(parts).decode("utf-8", "replace")


def parse_mntr(text: str) -> dict[str, str]:
    """Return the values in an answer to ``mntr`` by name, such as ``zk_watch_count``."""
    pairs = (line.split("\t", 1) for line in text.splitlines() if "\t" in line)
    return {name: value for name, value in pairs}


def first_address(hosts: str) -> tuple[str, int]:
    """Return host and port of the first server in a connection string such as ``a:2181,b:2181/chroot``."""
    first = hosts.split("/", 1)[0].split(",", maxsplit=1)[0].strip()
    host, _, port = first.rpartition(":")
    # The address has no port: it is a bare name, or an IPv6 address in brackets. Use ZooKeeper's default port.
    if not host or first.endswith("]"):
        host = first
        port = "2181"
    return host.strip("[]"), int(port)


def wait_until_ready(
    hosts: str, timeout: float = START_TIMEOUT_S, check: Callable[[], None] = lambda: None
) -> None:
    """
    Wait until the first server of ``hosts`` serves clients.

    Args:
        hosts: a connection string.
        timeout: seconds.
        check: called between attempts; may raise to end the wait, for example because the process has died.

    Raises:
        ServerStartError: not ready within ``timeout`` seconds.
    """
    # Not `ruok`: the server answers that before it accepts sessions.
    host, port = first_address(hosts)
    deadline = clock.now() + timeout
    answer = "no answer"
    while clock.now() < deadline:
        check()
        try:
            answer = four_letter(host, port, "srvr", timeout=2.0)
        except OSError as error:
            answer = repr(error)
        # Only a server that serves clients reports its mode, such as "standalone" or "leader".
        if "\nMode: " in answer:
            return
        clock.sleep(0.05)  # polling a foreign process: there is no event to wait for
    raise ServerStartError(
        f"ZooKeeper at {host}:{port} not ready after {timeout:.0f} s, last answer: {answer}"
    )

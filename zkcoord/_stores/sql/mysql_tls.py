"""
Makes sure that a MySQL URL that demands TLS gets either an encrypted connection or an error.

If the server offers no TLS, these drivers log in without it: aiomysql, PyMySQL before 1.2, and mysqlclient
with MariaDB's library unless it verifies the certificate. None of them can be stopped between the server's
*greeting*, its first packet, and the login. So zkcoord reads a greeting itself before a URL's first login,
and checks each connection before it uses it.
"""

import socket
import sys
from collections.abc import Callable, Mapping
from typing import Any

from zkcoord._runtime import signals
from zkcoord.errors import ConfigError

#: The flag of a server that offers TLS, which a client that wants it then uses. Source: MySQL's ``CLIENT_SSL``.
_OFFERS_TLS = 1 << 11

#: The first byte of a greeting.
_PROTOCOL_VERSION = 10

#: Longest wait for a greeting in seconds, unless the URL has a ``connect_timeout``.
_GREETING_TIMEOUT_S = 5.0

_NO_TLS = (
    "the URL demands TLS, but the server offers none: enable TLS there, or drop that option from the URL"
)


def needs_tls_check(driver: str, options: Mapping[str, Any]) -> bool:
    """Return whether a driver's keyword arguments demand TLS, and the driver may not insist on it."""
    if driver == "pymysql" and sys.modules["pymysql"].VERSION >= (1, 2):
        return False
    # This is an option of mysqlclient, whose driver name is "mysqldb". The stricter modes verify the certificate, so
    # only this one needs the check.
    if "ssl_mode" in options:
        return bool(options["ssl_mode"] == "REQUIRED")
    # SQLAlchemy makes this of ``ssl_check_hostname=false``, which does not demand TLS.
    if options.get("ssl") == {"check_hostname": False}:
        options = {**options, "ssl": None}
    is_demanded = any(map(options.get, ("ssl", "ssl_verify_cert", "ssl_verify_identity")))
    return driver in ("mysqldb", "pymysql", "aiomysql") and is_demanded and not options.get("ssl_disabled")


class TlsCheck:
    """Checks that the server of one URL offers TLS. Needs no mutex: a race costs one more greeting."""

    def __init__(self, driver: str, options: Mapping[str, Any]) -> None:
        self._driver = driver
        self._options = options
        self._was_offered = False

    def connect(self, connect: Callable[[], Any]) -> Any:
        """Return the connection that `connect` opens. Raises `ConfigError` if the server offers no TLS."""
        if not self._was_offered and not self._may_offer_tls():
            raise ConfigError(_NO_TLS)
        connection = connect()
        # SQLAlchemy wraps the connections of aiomysql, and has the real one in `driver_connection`.
        flags = getattr(connection, "driver_connection", connection).server_capabilities
        is_offered = bool(flags & _OFFERS_TLS)
        self._was_offered = is_offered
        if not is_offered:
            with signals.ignoring_errors():
                connection.close()
            raise ConfigError(_NO_TLS)
        return connection

    def _may_offer_tls(self) -> bool:
        """
        Read the server's greeting on a socket of its own, and return False if it offers no TLS.

        Return True if no greeting can be read, so that the driver connects, and reports any error itself.
        """
        options = self._options
        host = options.get("host")
        # For mysqlclient, "localhost" means the Unix socket.
        is_socket = options.get("unix_socket") or (host == "localhost" and self._driver == "mysqldb")
        # An option file may name another port, so the port is then unknown.
        port = options.get("port", None if "read_default_file" in options else 3306)
        if is_socket or not (host and port):
            return True
        # This is like ``suppress(Exception)``, but lets an exception from a signal handler through.
        with signals.ignoring_errors():
            timeout_s = options.get("connect_timeout") or _GREETING_TIMEOUT_S
            with (
                socket.create_connection((host, port), timeout_s) as server_socket,
                server_socket.makefile("rb") as stream,
            ):
                # A packet has a header of four bytes, of which the first three are its length.
                greeting = stream.read(int.from_bytes(stream.read(4)[:3], "little"))
            # A greeting has the protocol's version, the server's version up to a NUL, 13 bytes, and then the
            # first two bytes of the flags.
            after_version = greeting.partition(b"\0")[2]
            if greeting[0] == _PROTOCOL_VERSION and len(after_version) >= 15:
                # Remember this even if the login fails: a server blocks a host that keeps breaking off its handshakes.
                self._was_offered = bool(int.from_bytes(after_version[13:15], "little") & _OFFERS_TLS)
                return self._was_offered
        return True

"""Distinguishes a wrong choice of TLS from a Redis server that is down. To redis-py, they look alike."""

import re
import socket
import ssl

from zkcoord._stores.redis.settings import Address
from zkcoord.errors import ConfigError

#: The timeout for each reply, in seconds.
_REPLY_TIMEOUT_S = 1.0


def check_tls(address: Address, uses_tls: bool, error: Exception) -> None:
    """
    After a connect has failed with `error`, raise `ConfigError` if the port needs TLS, or has none.

    If the error could have that cause, try the port with and without TLS. Sends no credentials.
    """
    symptoms = "(?i)timeout|timed out|ssl" if uses_tls else "(?i)reset|closed|broken pipe"
    if (
        re.search(symptoms, str(error))
        and _replies(address, not uses_tls)
        and not _replies(address, uses_tls)
    ):
        remedy = (
            "has no TLS: use redis://, or its port for TLS"
            if uses_tls
            else "needs TLS: use rediss:// or ssl=True"
        )
        raise ConfigError(f"this port of the Redis server {remedy}") from error


def _replies(address: Address, with_tls: bool) -> bool:
    """Return whether the port begins a TLS handshake or, without `with_tls`, replies to a plain PING."""
    try:
        with socket.create_connection(address, _REPLY_TIMEOUT_S) as connection:
            if not with_tls:
                connection.sendall(b"PING\r\n")
                # A reply of Redis begins with "+", or with "-" for an error, such as that a login is required.
                return connection.recv(1) in (b"+", b"-")
            # This context trusts no certificate, so a server with TLS normally ends up in the ``except`` clause.
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(
                connection, server_hostname=address[0]
            ).close()
            return True
    except OSError as error:
        return isinstance(error, ssl.SSLCertVerificationError)  # it has sent a certificate

"""Tells a port that wants TLS, or has none, from a server that is down. To redis-py they look alike."""

import re
import socket
import ssl

from zkcoord._stores.redis.settings import Address
from zkcoord.errors import ConfigError

#: Longest wait for each answer, in seconds.
_ANSWER_S = 1.0


def check_tls(address: Address, uses_tls: bool, error: Exception) -> None:
    """After a failed connect, raise if the server answers only in the other way. Sends no credentials."""
    signs = "(?i)timeout|timed out|ssl" if uses_tls else "(?i)reset|closed|broken pipe"
    if re.search(signs, str(error)) and _answers(address, not uses_tls) and not _answers(address, uses_tls):
        cure = (
            "has no TLS: use redis://, or its port for TLS"
            if uses_tls
            else "needs TLS: use rediss:// or ssl=True"
        )
        raise ConfigError(f"this port of the Redis server {cure}") from error


def _answers(address: Address, with_tls: bool) -> bool:
    try:
        with socket.create_connection(address, _ANSWER_S) as end:
            if not with_tls:
                end.sendall(b"PING\r\n")
                return end.recv(1) in (b"+", b"-")
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(end, server_hostname=address[0]).close()
            return True
    except OSError as error:
        return isinstance(error, ssl.SSLCertVerificationError)  # it has sent a certificate

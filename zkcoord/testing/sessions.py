"""Expire a client's session on the server at once, as a long network partition or pause would."""

# A *coordinator* has zkcoord's connection to ZooKeeper, which is a `KazooClient`.

from typing import Any

from kazoo.client import KazooClient

from zkcoord._stores.zookeeper.kazoo.client import address_of
from zkcoord.coordinator import Coordinator
from zkcoord.errors import ConfigError

_CONNECT_TIMEOUT_S = 15.0

#: The first attempt closes the session, and the next confirms that. More are needed if the session's own client
#: reconnects in between.
_MAX_ATTEMPTS = 10

#: The options that the second client copies from the client whose session it closes.
_TLS_OPTIONS = "use_ssl ca certfile keyfile keyfile_password verify_certs check_hostname".split()


def expire(client: KazooClient | Coordinator | None = None) -> None:
    """
    Expire a client's session on the server; returns once the session has ended.

    A second client connects with the same session id and closes the session. The server removes its ephemeral znodes
    and fires watches. When `client` reconnects, it is told that its session has expired, and kazoo starts a new one.
    This works with any ZooKeeper server. (``kazoo.testing`` only simulates the expiry inside the client.)

    Args:
        client: a connected client, or a coordinator; None = the default one, which locks without ``client=`` use.

    Raises:
        ConfigError: the client is not connected, so it has no session.
    """
    if client is None or isinstance(client, Coordinator):
        client = Coordinator.of(client).client
    # The session's id and password.
    identity = client.client_id
    if identity is None or identity[0] is None:
        raise ConfigError(
            "the client is not connected, so it has no session to expire: start it, and wait for the connection"
        )
    hosts = ",".join(address_of(*server) for server in client.hosts)
    end(identity, hosts, **{name: getattr(client, name) for name in _TLS_OPTIONS})


def end(identity: tuple[int, bytes], hosts: str, **tls: Any) -> None:
    """
    Close the session whose id and password are in `identity`; returns once the server reports that it has ended.

    Each attempt resumes the session with a second client and stops that client, which closes the session. If the second
    client gets a new session instead, the old session has ended.

    Raises:
        ConfigError: the session still existed in the last attempt.
    """
    for _ in range(_MAX_ATTEMPTS):
        second_client = KazooClient(hosts=hosts, client_id=identity, timeout=_CONNECT_TIMEOUT_S, **tls)
        try:
            if not second_client.start_async().wait(_CONNECT_TIMEOUT_S):
                raise second_client.handler.timeout_exception(
                    f"no server at {hosts} within {_CONNECT_TIMEOUT_S:.0f} s"
                )
            second_identity = second_client.client_id  # None if the connection has broken meanwhile
        finally:
            second_client.stop()
            second_client.close()
        if second_identity is not None and second_identity[0] != identity[0]:
            return
    raise ConfigError(f"cannot expire the session 0x{identity[0]:x}: its client reconnects to it each time")

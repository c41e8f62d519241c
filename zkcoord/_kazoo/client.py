"""
Checks the arguments that go to kazoo, and makes a coordinator's kazoo client from them.

Each check raises a `ConfigError` that says what to pass instead.
"""

import logging
import os
import struct
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from kazoo.client import KazooClient
from kazoo.hosts import collect_hosts
from kazoo.protocol.serialization import Create
from kazoo.security import ACL

from zkcoord._core.paths import normalize
from zkcoord._kazoo import private as kazoo_private
from zkcoord._kazoo.handler import Handler
from zkcoord._kazoo.tls import make_context
from zkcoord._runtime.late import load
from zkcoord.errors import ConfigError

#: The protocol sends the session timeout in milliseconds, in 31 bits.
_MAX_SESSION_TIMEOUT_S = 2_147_483

#: Shortest and longest connect timeout for one host, in seconds. In between, it is an eighth of the session timeout
#: that the client asks for, of which servers may grant only a part: by default at most 40 s.
_MIN_CONNECT_S, _MAX_CONNECT_S = 0.5, 5.0

#: Longest pause between two rounds of connection attempts, in seconds.
_MAX_PAUSE_S = 1.0


class StockClient(Protocol):
    """A ``kazoo.client.KazooClient``. kazoo has no types, so type checkers would accept anything for its class."""

    def add_listener(self, listener: Callable[[str], object]) -> None: ...
    def start_async(self) -> Any: ...


def check_hosts(hosts: object, name: str = "hosts") -> str:
    """Return a connection string ``host:port,…[/chroot]`` without surrounding spaces. `name` is for messages."""
    if not isinstance(hosts, str) or not hosts.strip():
        raise ConfigError(f"{name} must be 'host:port,host:port/chroot', not {hosts!r:.80}")
    if "://" in hosts:  # kazoo would parse the scheme as a host
        raise ConfigError(f"{name} {hosts!r:.200} has a scheme: write 'host:port,host:port/chroot'")
    try:
        parsed, chroot = collect_hosts(hosts.strip())
        load("encodings.idna")  # else the first lookup of a host would import it, perhaps during a fork
        for host, _ in parsed:
            host.encode("idna")  # as each lookup does: in "zk1..example.com", a label is empty
    except ValueError as error:
        raise ConfigError(
            f"{name} {hosts!r:.200} cannot be read ({error}): write 'host:port,host:port/chroot'"
        ) from error
    for host, port in parsed:
        # kazoo treats port 0 as missing and connects to 2181.
        is_zero = f"{host}:0" in hosts.partition("/")[0].replace(" ", "").split(",")
        if is_zero or not host or ";" in host or any(character.isspace() for character in host):
            raise ConfigError(f"{name} {hosts!r:.200}: {host}:{port} is not a host and port")
    if chroot and "," in chroot:  # as in a:1/app,b:1/app, which would lock in another tree than a:1,b:1/app
        raise ConfigError(
            f"{name} {hosts!r:.200} has a chroot before a comma: give it once, after the last server"
        )
    if chroot and chroot.strip("/"):
        normalize(chroot, f"the path in {name}")
    return hosts.strip().rstrip("/")


def address_of(host: str, port: int) -> str:
    """Return a server's address as in ``hosts``."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def check_acl(acl: object) -> tuple[ACL, ...]:
    """Check an ``acl=`` argument. A wrong one would end kazoo's connection thread."""
    try:
        if not isinstance(acl, Sequence):
            raise TypeError
        Create("/", b"", acl, 0).serialize()
    except (TypeError, ValueError, AttributeError, struct.error) as error:  # ValueError: cannot be encoded
        wrong = f"acl must be a list of kazoo.security.ACL, from make_acl(), not {acl!r:.80}"
        raise ConfigError(wrong) from error
    if not acl:
        raise ConfigError(
            "acl is empty: give None for the default, or kazoo.security.OPEN_ACL_UNSAFE to allow everyone"
        )
    return tuple(acl)


def check_auth(auth: object) -> list[tuple[str, str]]:
    """Check an ``auth=`` argument. The message does not quote it, because it may contain a password."""
    is_text = isinstance(auth, str | bytes)  # perhaps an empty one
    pairs: list[Any] = list(auth) if isinstance(auth, Sequence) and not is_text else [auth]
    if not all(isinstance(one, tuple | list) and [str, str] == [type(part) for part in one] for one in pairs):
        raise ConfigError("auth must be a list of pairs of str: [('digest', 'user:password')]")
    try:
        "".join(map("".join, pairs)).encode()
    except UnicodeEncodeError:
        raise ConfigError("auth has characters that are not valid Unicode: decode it as UTF-8") from None
    return [(scheme, credential) for scheme, credential in pairs]


def check_threads() -> None:
    """Reject eventlet's threads: only one of them may write to a socket, so heartbeats would fail."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise ConfigError("locks do not work after eventlet.monkey_patch(): use gevent or real threads")


def check_borrowed(client: object) -> KazooClient:
    if not isinstance(client, KazooClient):
        raise ConfigError(f"kazoo must be a KazooClient, not {type(client).__name__}")
    if isinstance(client.handler, Handler):
        raise ConfigError("this KazooClient belongs to a Coordinator: pass the Coordinator itself")
    if client.handler.name != "sequential_threading_handler":
        raise ConfigError(f"the KazooClient must have kazoo's threading handler, not {client.handler.name}")
    if client.read_only:
        raise ConfigError("a KazooClient with read_only=True cannot hold locks: make one without it")
    if kazoo_private.is_stopped(client):
        raise ConfigError("the KazooClient is not started: call start() on it first")
    if kazoo_private.is_inherited(client):
        raise ConfigError(
            "the KazooClient belongs to the parent of this process: make a new one in each process"
        )
    return client


def make_client(
    hosts: str,
    timeout_s: float,
    *,
    logger: logging.Logger,
    auth: list[tuple[str, str]],
    acl: tuple[ACL, ...],
    sasl_options: Any,
    tls: bool,
    **tls_options: Any,
) -> KazooClient:
    """Return a client that is not started yet and that reconnects forever."""
    if timeout_s > _MAX_SESSION_TIMEOUT_S:
        raise ConfigError(
            f"session_timeout must be at most {_MAX_SESSION_TIMEOUT_S} seconds, not {timeout_s!r}"
        )
    if sasl_options is not None:  # kazoo would find a mistake only when it connects, and try again forever
        if not isinstance(sasl_options, dict) or "mechanism" not in sasl_options:
            raise ConfigError(
                "sasl_options must be a dict: {'mechanism': 'DIGEST-MD5', 'username': 'user', 'password': '…'}"
            )
        sasl_options = {**sasl_options}  # kazoo adds to it
        try:
            load("puresasl")
        except ImportError as error:
            raise ConfigError("sasl_options needs the package pure-sasl: pip install pure-sasl") from error
    make_context(tls=tls, **tls_options)
    # The files are read again at each connection, and the program may change its working directory.
    for name in ("ca", "certfile", "keyfile"):
        if tls_options[name]:
            tls_options[name] = os.path.abspath(tls_options[name])
    new_context = partial(make_context, tls=tls, **tls_options)
    return KazooClient(
        hosts=hosts,
        timeout=timeout_s,
        handler=Handler(min(max(timeout_s / 8, _MIN_CONNECT_S), _MAX_CONNECT_S), new_context),
        connection_retry={"max_tries": -1, "delay": 0.02, "max_delay": min(_MAX_PAUSE_S, timeout_s / 20)},
        logger=logger,
        auth_data=auth or None,
        default_acl=acl or None,
        use_ssl=tls,
        sasl_options=sasl_options,
        **tls_options,
    )

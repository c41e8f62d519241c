"""Tells a dead host from a slow server: only the second acknowledges packets."""

import errno
import os
import re
import socket
import struct
from contextlib import suppress

from zkcoord import _platform

#: Seconds without an acknowledgement after which a host is left. Linux repeats a lost first packet after one.
DEAD_HOST_TIMEOUT_S = 2

#: Of Linux's ``tcp_info``: ``tcpi_retransmits``, ``tcpi_last_data_recv`` and ``tcpi_last_ack_recv``.
_TCP_INFO = struct.Struct("=2xB49xII")


def has_tcp_user_timeout() -> bool:
    """Whether the kernel can limit that time. If not, the option would fail each connect."""
    if _platform.IS_LINUX:
        with suppress(OSError, AttributeError), socket.socket() as probe:
            probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * DEAD_HOST_TIMEOUT_S)  # type: ignore[attr-defined, unused-ignore]
            return True
    return False


def is_unacknowledged(descriptor: int) -> bool:
    """Whether the kernel repeats a packet of this socket, and has heard nothing for `DEAD_HOST_TIMEOUT_S`. Only for
    Linux."""
    with socket.socket(fileno=socket.dup(descriptor)) as end:
        info = end.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)  # type: ignore[attr-defined, unused-ignore]
    repeats, *silent_ms = _TCP_INFO.unpack(info)
    return bool(repeats and min(silent_ms) >= 1000 * DEAD_HOST_TIMEOUT_S)


def dead_host_error() -> OSError:
    """Return the error with which the kernel would have given such a connection up."""
    return OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))


def is_dead_host_error(answer: object) -> bool:
    """Whether a request has failed because a database host or sentinel was unresponsive. Drivers give no code."""
    if not isinstance(answer, Exception):
        return False
    search = answer.__context__
    if type(search).__name__ == "MasterNotFoundError":
        return bool(re.search(r"(?<!\.)TimeoutError", str(search)))  # not a class among a client's settings
    return os.strerror(errno.ETIMEDOUT) in str(answer)

"""
Distinguishes a dead host from a slow server, so that a client can give up a dead connection early.

The host of a slow server still acknowledges TCP packets; a dead host does not.
"""

import errno
import os
import re
import socket
import struct
from contextlib import suppress

from zkcoord import _platform

#: Seconds without an acknowledgement after which a host is given up. Linux repeats a lost first packet after
#: one second.
DEAD_HOST_TIMEOUT_S = 2

#: Reads three fields of Linux's ``tcp_info``: ``tcpi_retransmits``, ``tcpi_last_data_recv`` and ``tcpi_last_ack_recv``.
_TCP_INFO = struct.Struct("=2xB49xII")


def has_tcp_user_timeout() -> bool:
    """
    Return whether the kernel can limit the wait for an acknowledgement. If not, setting the option would fail
    each connect.
    """
    if _platform.IS_LINUX:
        with suppress(OSError, AttributeError), socket.socket() as probe:
            probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * DEAD_HOST_TIMEOUT_S)  # type: ignore[attr-defined, unused-ignore]
            return True
    return False


def is_unacknowledged(descriptor: int) -> bool:
    """
    Return whether the kernel repeats a packet of this socket, and has received nothing for `DEAD_HOST_TIMEOUT_S`.

    Only for Linux.
    """
    with socket.socket(fileno=socket.dup(descriptor)) as duplicate:
        info = duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)  # type: ignore[attr-defined, unused-ignore]
    retransmits, *silent_ms = _TCP_INFO.unpack(info)
    return bool(retransmits and min(silent_ms) >= 1000 * DEAD_HOST_TIMEOUT_S)


def dead_host_error() -> OSError:
    """Return the error that the kernel would have raised for a connection to a dead host."""
    return OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))


def is_dead_host_error(result: object) -> bool:
    """
    Return whether a request has failed because a database host or a Redis sentinel was unresponsive.

    Drivers give no error code for that, so this reads the error's text.
    """
    # `result` is what the request has returned or raised.
    if not isinstance(result, Exception):
        return False
    context = result.__context__
    # redis-py raises this if no sentinel names a master. Its text lists each sentinel's client and error.
    if type(context).__name__ == "MasterNotFoundError":
        # After a dot, "TimeoutError" is only the name of a class in a client's settings, not an error that occurred.
        return bool(re.search(r"(?<!\.)TimeoutError", str(context)))
    return os.strerror(errno.ETIMEDOUT) in str(result)

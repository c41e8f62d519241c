"""
`ClientSocket`: the socket and the buffers of one client's connection to the embedded ZooKeeper server.

The server's *transport* is one thread that serves all these sockets with a selector. It passes requests to the
*engine*, which has the server's logic and returns replies. A *frame* is one message, preceded by its length. A *fault*
is a network problem that a test simulates with a `Rule`, such as a delay, or a stall, which lasts until the rule is
removed.
"""

import errno
import selectors
import socket
import ssl
from dataclasses import dataclass, field
from typing import Any

from zkcoord.server.faults import Action, Rule
from zkcoord.server.requests import Accepted, Reply, encode_reply
from zkcoord.server.wire import encode, frame

#: The socket would block. With TLS, a read may have to wait for a write, and the other way round.
WOULD_BLOCK_ERRORS = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
#: The system has no resources for another connection.
OUT_OF_RESOURCES_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


def accept(listener: socket.socket, tls: ssl.SSLContext | None) -> tuple[socket.socket, Any]:
    """
    Accept a connection, and return its non-blocking socket and the client's address.

    Raises OSError if no client is waiting or resources are lacking, and OSError or ValueError if the client has
    disconnected.
    """
    sock, address = listener.accept()
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:  # the first reads and writes perform the handshake
            sock = tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
    except BaseException:
        sock.close()
        raise
    return sock, address


@dataclass(slots=True, eq=False)
class ClientSocket:
    """
    The socket and the buffers of one client connection.

    Attributes:
        number: the connection's id, by which the engine knows it.
        inbox: bytes that were received and not yet handled.
        outbox: bytes that wait to be sent.
        mask: the events for which the socket is registered with the selector; 0 if it is not registered.
    """

    number: int
    sock: socket.socket
    opened_at: float
    inbox: bytearray = field(default_factory=bytearray)
    outbox: bytearray = field(default_factory=bytearray)
    received_at: float = 0.0  # when the latest bytes of the inbox arrived
    mask: int = selectors.EVENT_READ
    is_connected: bool = False  # the connect request has arrived
    # The client expects the byte readOnly in the reply to its connect request.
    expects_read_only_flag: bool = True
    is_closing: bool = False  # close once the outbox is empty
    is_paused: bool = False  # do not handle requests until the client has read its replies
    is_silenced: bool = False  # a fault stalls the whole connection, so nothing is sent
    delayed_by: Rule | None = None  # this fault delays or stalls the next request
    delayed_until: float = 0.0  # when a delay ends
    skip_rules: bool = False  # the first frame in the inbox was delayed already: handle it now
    sliced_by: Rule | None = None  # this fault sends the outbox in small pieces

    @property
    def is_delayed(self) -> bool:
        """Whether the next request has to wait for a fault."""
        return self.delayed_by is not None

    @property
    def is_mute(self) -> bool:
        """Whether a fault stops all output."""
        return self.is_silenced or (self.delayed_by is not None and self.delayed_by.action is Action.STALL)

    def encode(self, output: Accepted | Reply) -> bytes:
        """Return an output of the engine as a frame for this client."""
        if isinstance(output, Reply):
            return encode_reply(output.xid, output.zxid, output.error, output.record)
        # `Accepted` answers the connect request, and `Reply` every later request.
        response = encode(output.response)
        return frame(response + b"\0" if self.expects_read_only_flag else response)  # readOnly = false

    def drain(self) -> None:
        """
        Send the outbox, or only its next piece if a fault slices the output.

        If this raises one of `WOULD_BLOCK_ERRORS`, the unsent bytes stay in the outbox. Any other error means that the
        connection is lost.
        """
        outbox = self.outbox
        if self.sliced_by is not None:
            if outbox:  # one piece in each iteration of the transport's loop
                sent = self.sock.send(outbox[: self.sliced_by.slice_bytes])
                del outbox[:sent]
            return
        while outbox:
            sent = self.sock.send(outbox)
            del outbox[:sent]

    def watch(self, selector: selectors.BaseSelector, mask: int) -> None:
        """Set the events that the selector waits for; 0 = none."""
        if mask == self.mask:
            return
        if not self.mask:
            selector.register(self.sock, mask, self)
        elif not mask:
            selector.unregister(self.sock)
        else:
            selector.modify(self.sock, mask, self)
        self.mask = mask

"""
A TCP proxy that puts a server at a distance: every byte arrives half a round trip late, in both directions.

It knows no protocol, so TLS passes through. It runs in a process of its own, where neither the client's GIL nor its
event loop can add to the delay, and where its work does not count as the client's processor time.
"""

import asyncio
import json
import os
import selectors
import subprocess
import sys
from collections import deque
from typing import NamedTuple


class Counts(NamedTuple):
    """Connections that are open, connections that were ever made, and packets that clients have sent."""

    open: int
    accepted: int
    packets: int


class Distant:
    """A proxy from `port` to `target_port`, both on the loopback interface. A context manager."""

    def __init__(self, target_port, round_trip_s):
        command = [sys.executable, "-I", __file__, str(target_port), str(round_trip_s)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self.port = int(self._process.stdout.readline())

    def counts(self):
        """Return what the proxy has seen. Packets that a client sends in quick succession may count as one."""
        self._process.stdin.write(b"\n")
        return Counts(*json.loads(self._process.stdout.readline()))

    def close(self):
        self._process.kill()
        self._process.communicate()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.close()


class _End(asyncio.Protocol):
    """One socket of a proxied connection. What it receives goes to its peer; None stands for the end of the stream."""

    def __init__(self, proxy, peer=None):
        self.proxy = proxy
        self.peer = peer
        self.is_client = peer is None
        self.on_the_way = deque()

    def connection_made(self, transport):
        self.transport = transport
        if self.is_client:
            self.proxy.accepted += 1
            self.proxy.open += 1
            self.connecting = asyncio.create_task(self.connect())

    async def connect(self):
        try:
            _, self.peer = await asyncio.get_running_loop().create_connection(
                lambda: _End(self.proxy, self), "127.0.0.1", self.proxy.target_port
            )
        except OSError:
            self.transport.close()
        else:
            for _ in self.on_the_way:  # The client has not waited for this connection.
                self.deliver_later()

    def data_received(self, data):
        self.proxy.packets += self.is_client
        self.send(data)

    def connection_lost(self, error):
        self.proxy.open -= self.is_client
        self.send(None)

    def send(self, data):
        self.on_the_way.append(data)  # Timers that are due at the same time fire in any order.
        if self.peer is not None:
            self.deliver_later()

    def deliver_later(self):
        asyncio.get_running_loop().call_later(self.proxy.round_trip_s / 2, self.deliver)

    def deliver(self):
        data = self.on_the_way.popleft()
        if data is None:
            self.peer.transport.close()
        elif not self.peer.transport.is_closing():
            self.peer.transport.write(data)


class _Proxy:
    def __init__(self, target_port, round_trip_s):
        self.target_port = target_port
        self.round_trip_s = round_trip_s
        self.open = self.accepted = self.packets = 0

    async def serve(self):
        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: _End(self), "127.0.0.1", 0, backlog=1024)
        loop.add_reader(0, self.report)
        print(server.sockets[0].getsockname()[1], flush=True)
        await server.serve_forever()

    def report(self):
        if not os.read(0, 1):
            os._exit(0)  # The parent has died.
        print([self.open, self.accepted, self.packets], flush=True)


if __name__ == "__main__":
    # epoll rounds each wait up to a millisecond, and select does not. It limits the proxy to 500 connections.
    asyncio.SelectorEventLoop(selectors.SelectSelector()).run_until_complete(
        _Proxy(int(sys.argv[1]), float(sys.argv[2])).serve()
    )

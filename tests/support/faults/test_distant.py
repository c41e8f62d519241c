"""The proxy that delays."""

import socket
import time

import pytest

from tests.support.faults.distant import Distant
from tests.support.servers.zookeeper import free_port
from tests.support.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.system


def test_bytes_and_the_end_arrive_late_and_in_order():
    with socket.create_server(("127.0.0.1", 0)) as listener, Distant(listener.getsockname()[1], 0.2) as proxy:
        began = time.monotonic()
        with socket.create_connection(("127.0.0.1", proxy.port), PATIENCE_S) as client:
            client.sendall(b"?")
            with listener.accept()[0] as server:
                assert b"?" == server.recv(1)
                assert (1, 1, 1) == proxy.counts()
                for number in range(256):
                    server.sendall(bytes([number]))
            assert bytes(range(256)) == b"".join(iter(lambda: client.recv(256), b""))

        assert time.monotonic() - began >= 0.2
        wait_until(lambda: 0 == proxy.counts().open)


def test_a_connection_to_a_server_that_is_down_is_closed():
    with Distant(free_port(), 0.002) as proxy, socket.create_connection(("127.0.0.1", proxy.port)) as client:
        assert b"" == client.recv(1)

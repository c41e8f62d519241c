"""How other threads wake the thread of a connection."""

import asyncio
import errno
import signal
import socket
import struct
from contextlib import closing
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest

from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator, ZkLock
from zkcoord._lock import identity
from zkcoord._stores.zookeeper.kazoo import private as kazoo_private
from zkcoord._stores.zookeeper.session import protocol
from zkcoord._stores.zookeeper.session import reader as reading
from zkcoord._stores.zookeeper.session.reader import OwnedSession


def make_reader() -> OwnedSession:
    client: Any = SimpleNamespace(chroot="")
    return OwnedSession(client, "test", None, lambda: None)


def test_a_closed_connection_can_still_be_woken() -> None:
    reader = make_reader()
    write = reader._wakeup.write  # by a thread that is just about to
    reader.close_descriptors()
    assert 8 == write((1).to_bytes(8, "little"))
    reader.wake()
    reader.close_descriptors()


@pytest.mark.parametrize("moment", ["checked", "adding", "added"])
def test_a_connection_may_close_while_a_loop_begins_to_read(moment):
    reader = make_reader()
    descriptor = reader._loops_epoll.fileno()

    def reach(step):
        if step == moment:
            reader.close_descriptors()  # as by another thread

    class Loop(asyncio.SelectorEventLoop):
        def add_reader(self, *arguments):
            reach("adding")
            super().add_reader(*arguments)
            reach("added")

    with closing(Loop()) as loop:
        reader.is_connected, reader._loop = True, asyncio.new_event_loop()
        reader._loop.close()
        reader._loop.is_closed = lambda: reach("checked") or True
        reader.read_on_loop(loop)
        loop.run_until_complete(asyncio.sleep(0))

        assert reader._loops_epoll.closed
        assert not loop.remove_reader(descriptor)


def test_a_loop_that_was_interrupted_begins_to_read_at_its_next_wait():
    reader = make_reader()
    reader.is_connected = True
    with closing(asyncio.new_event_loop()) as loop:
        with (
            patch.object(loop, "add_reader", side_effect=KeyboardInterrupt),
            pytest.raises(KeyboardInterrupt),
        ):
            reader.read_on_loop(loop)
        reader.read_on_loop(loop)

        assert loop.remove_reader(reader._loops_epoll.fileno())
    reader.close_descriptors()


def test_each_session_names_its_members_differently() -> None:
    """Processes that were restored from one snapshot could delete each other's members after a lost answer."""
    reader, names = make_reader(), []
    for session in (17, 17, 18):
        reader.prepare_connection(session, 10.0)
        names.append(identity.new_uuid()[:24])
    reader.close_descriptors()
    assert (True, False) == (names[0] == names[1], names[1] == names[2])


def test_a_broken_connection_sends_no_signal() -> None:
    """Scripts that may be piped into `head` let SIGPIPE end them, which must not happen when a server goes."""
    signals: list[int] = []
    before = signal.signal(signal.SIGPIPE, lambda number, _: signals.append(number))
    mine, theirs = socket.socketpair()
    theirs.close()
    reader = make_reader()
    reader._send, reader._unsent = mine.send, b"request"
    try:
        reader._flush()
        kazoo_private.wake(SimpleNamespace(_connection=SimpleNamespace(_write_sock=mine)))  # type: ignore[arg-type]
    finally:
        signal.signal(signal.SIGPIPE, before)
        mine.close()
        reader.close_descriptors()
    assert [] == signals


def test_the_connections_thread_is_woken_once_its_message_is_there() -> None:
    """It waited for up to a third of the session timeout if it was woken before, while another thread read."""
    reader = make_reader()
    woken_with = []
    reader._wakeup.close()
    reader._wakeup = SimpleNamespace(write=lambda _: woken_with.append(reader.kazoo_replies.qsize()))  # type: ignore[assignment]
    reader._pending_requests = dict.fromkeys((1, 2), (reader.kazoo_replies, lambda *_: None, 0.0, None))
    reader._received = protocol.REPLY_HEADER.pack(16, 1, 7, 0) + protocol.REPLY_HEADER.pack(16, 2, 7, 0)
    reader._route()
    assert [1, 2] == woken_with


@pytest.mark.servers("embedded")
@pytest.mark.parametrize(
    ("long", "time_t", "sizes"),
    [("i", "q", [8, 16]), ("i", "i", [8]), ("q", "q", [16])],
    ids=["32-bit-with-time64", "32-bit", "64-bit"],
)
def test_a_lock_works_with_each_size_of_a_timeval(hosts, path, monkeypatch, long, time_t, sizes):
    given, timeouts, set_option = [], [], socket.socket.setsockopt

    def as_linux(sock, level, option, value):
        if (level, option) == (socket.SOL_SOCKET, socket.SO_RCVTIMEO):
            given.append(len(value))
            if len(value) < struct.calcsize(2 * time_t):
                raise OSError(errno.EINVAL, "Invalid argument")
            timeouts.append(struct.unpack(2 * time_t, value))
            form = "qq" if len(sock.getsockopt(level, option, 16)) == 16 else "ii"  # that of this machine
            value = struct.pack(form, *timeouts[-1])
        set_option(sock, level, option, value)

    monkeypatch.setattr(socket.socket, "setsockopt", as_linux)
    monkeypatch.setattr(reading, "pack", lambda form, *values: struct.pack(form.replace("l", long), *values))

    with Coordinator(hosts) as client, ZkLock(path, client=client, timeout=PATIENCE_S):
        assert (sizes, [(0, 5000)]) == (given, timeouts)


@pytest.mark.parametrize("error", [TimeoutError(), TimeoutError(errno.ETIMEDOUT, "from a signal handler")])
def test_only_a_wrong_size_leads_to_the_other_timeval(error):
    sock = Mock(**{"setsockopt.side_effect": [error, None]})
    with pytest.raises(TimeoutError):
        (reader := make_reader())._attach(sock)
    reader.close_descriptors()

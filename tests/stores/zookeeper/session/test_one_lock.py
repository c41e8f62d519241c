"""One uncontended `with ZkLock(path)` does no needless work."""

import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from zkcoord import Coordinator, ZkLock
from zkcoord._stores.zookeeper.session.service import OWN_WATCH_AFTER_S, ServiceThread
from zkcoord.server import EmbeddedServer


@pytest.fixture
def lock() -> Iterator[ZkLock]:
    with EmbeddedServer() as server, Coordinator(hosts=server.hosts) as coordinator:
        yield ZkLock("/locks/a", client=coordinator)


def test_thread_that_reads_its_own_replies_leaves_the_listening_of_others_as_it_is(lock: ZkLock) -> None:
    """Each change of it is a system call, and a lock made four."""
    session: Any = lock._coordinator().session()
    session._epoll = session._active_epoll = epoll = Mock(wraps=session._epoll)
    changes = []
    for _ in range(100):
        before = epoll.modify.call_count
        with lock:
            pass
        changes.append(epoll.modify.call_count - before)

    assert 0 == min(changes)  # some, if a reply came late or a heartbeat was due


@pytest.mark.slow
def test_short_holds_do_not_wake_the_service_thread(lock: ZkLock, monkeypatch: pytest.MonkeyPatch) -> None:
    """It looks for new holds by itself. Woken for every fourth to eleventh, it took 7 % of a lock's processor time."""
    cycles, looks, look = 1000, list[float](), ServiceThread.run_due_work

    def counted(service: ServiceThread) -> float:
        looks.append(time.monotonic())
        return look(service)

    monkeypatch.setattr(ServiceThread, "run_due_work", counted)
    began = time.monotonic()
    for _ in range(cycles):
        with lock:
            pass
    by_itself = (time.monotonic() - began) / OWN_WATCH_AFTER_S

    assert len(looks) < 2 * by_itself + cycles / 25, (len(looks), by_itself)

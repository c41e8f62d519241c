"""What `zookeeper.session.acquire.ZkAcquire` asks the server, against a session that only notes it."""

from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

from zkcoord import ZkLock
from zkcoord._core import messages as m
from zkcoord._lock.identity import current_thread_owner
from zkcoord._stores.zookeeper.session import protocol
from zkcoord._stores.zookeeper.session.acquire import ZkAcquire
from zkcoord._stores.zookeeper.session.state import SessionState


def test_a_recovery_catches_up_with_the_majority() -> None:
    """A leader that its followers have deserted still answers a sync, and its list may lack the own member."""
    asked: list[Any] = []
    session: Any = SimpleNamespace(
        chroot="", state=SessionState(), send_requests=lambda mailbox, requests: asked.extend(requests)
    )
    acquire = ZkAcquire(session, SimpleQueue(), ZkLock("/a")._spec, current_thread_owner(), (), None)
    acquire._contender = SimpleNamespace()  # type: ignore[assignment]

    assert acquire._run_commands([m.SyncWithLeader()]) is None

    assert [protocol.MULTI] == [operation for operation, *_ in asked]

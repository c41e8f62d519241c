"""Warnings and errors about the connection name the real cause."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from zkcoord import AsyncZkLock, ConfigError, ZkLock
from zkcoord._stores.zookeeper.session import service
from zkcoord.recipes import Counter, LeaderElection


@pytest.mark.parametrize("kind", [ZkLock, AsyncZkLock, Counter, LeaderElection])
@pytest.mark.parametrize(
    ("client", "shown"),
    [
        ("127.0.0.1:2181", "127.0.0.1:2181"),
        ("localhost:2181,[::1]:2181/app", "localhost:2181,[::1]:2181/app"),
        ("app:s3cret@localhost:2181", "host:port"),
    ],
)
def test_hosts_as_a_client_show_the_coordinator_to_make(kind, client, shown):
    with pytest.raises(ConfigError) as raised:
        kind("/a", client=client)

    assert f'client=Coordinator("{shown}")' in str(raised.value)
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    ("looks", "warned_at"),
    [
        pytest.param(range(10), 5, id="outage"),
        pytest.param(range(60, 70), 65, id="connection found lost after a freeze"),
        pytest.param([0, 1, *range(60, 70)], 63, id="frozen while it connects"),
    ],
)
def test_a_server_is_missing_after_five_seconds_in_which_the_process_ran(looks, warned_at, monkeypatch):
    session = Mock(is_connected=False, last_received_at=0.0)
    tables = SimpleNamespace(acquires=["one"], waiters=[], holds={}, unwatched_holds=[], owners=Mock())
    thread, logged = service.ServiceThread(session, tables, "test", lambda: None), []
    monkeypatch.setattr(service, "now", lambda: moment)
    monkeypatch.setattr(service, "log_later", lambda _, event, **fields: logged.append((moment, event)))

    for moment in looks:
        thread._stalls.record_run(moment, moment + 1)
        thread.run_due_work()

    assert [(warned_at, "session.no_server")] == logged

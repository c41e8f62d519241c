"""What a restore from a backup does to locks, as docs/howto/run-an-ensemble.md says."""

import shutil
from pathlib import Path

import pytest

from tests.support.faults.sessions import members
from tests.support.servers.zookeeper import ZooKeeperServer
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Coordinator, ZkLock

pytestmark = pytest.mark.timing

PATH = "/locks/orders"


def data_of(server: ZooKeeperServer) -> Path:
    assert server._directory is not None
    return server._directory / "data"


def restore(server: ZooKeeperServer, backup: Path) -> None:
    """As an operator does: stop, put the files back, start."""
    server.kill()
    shutil.rmtree(data_of(server))
    shutil.copytree(backup, data_of(server))
    server.start()


@pytest.mark.timeout(180)
def test_after_a_restore_ghosts_hold_for_a_session_tokens_go_back_and_old_clients_stay_out(
    own_zookeeper: ZooKeeperServer, tmp_path: Path
) -> None:
    backup = tmp_path / "backup"
    with Coordinator(own_zookeeper.hosts, session_timeout=4.0) as before:
        ghost = ZkLock(PATH, client=before).acquire()
        own_zookeeper.kill()
        shutil.copytree(data_of(own_zookeeper), backup)
        own_zookeeper.start()
        wait_until(lambda: before.connect(PATIENCE_S).connected)
        for _ in range(50):
            with ZkLock("/locks/other", client=before, timeout=PATIENCE_S) as grant:
                newest = grant.token
        ghost.release()

        restore(own_zookeeper, backup)

        with Coordinator(own_zookeeper.hosts, session_timeout=4.0) as after:
            # Who held when the backup was made holds again, until that session is over.
            client = after.connect(PATIENCE_S)
            assert 1 == len(members(client, PATH))
            with ZkLock(PATH, client=after, timeout=4 * PATIENCE_S) as grant:
                assert ghost.token < grant.token < newest
        # A client that has seen more than the servers know is refused, for ever.
        wait_until(lambda: "client must try another server" in own_zookeeper.log(1_000_000))
        assert not before.client.connected

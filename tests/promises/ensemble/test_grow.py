"""One folder moves as docs/howto/one-server.md says: from our server to three real ones, and back."""

import shutil
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from tests.promises.ensemble.conftest import started
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator, ZkLock
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.timing

# Far longer than any start of three JVMs: this is about what moves, not about how fast.
SESSION_S = 200.0


class Program:
    """A kazoo client and a lock that is held while the servers change."""

    def __init__(self, hosts: str) -> None:
        self.client = KazooClient(hosts, timeout=SESSION_S)
        self.client.start(PATIENCE_S)
        self.session = self.client.client_id[0]
        self.coordinator = Coordinator(kazoo=self.client)
        self.client.create("/ephemeral", ephemeral=True)
        self.client.ensure_path("/queue")
        self.grant = ZkLock("/locks/long", client=self.coordinator, timeout=PATIENCE_S).acquire()
        self.newest_token = self.grant.token
        self.items = 0

    def check(self, hosts: str) -> None:
        """Go on with other servers: session, lock, sequence numbers and tokens do."""
        self.client.set_hosts(hosts)
        self.grant.verify(SESSION_S)
        assert self.session == self.client.client_id[0]
        assert self.session == self.client.exists("/ephemeral").ephemeralOwner
        assert f"/queue/item-{self.items:010d}" == self.client.create("/queue/item-", sequence=True)
        self.items += 1
        with ZkLock("/locks/short", client=self.coordinator, timeout=PATIENCE_S) as grant:
            assert grant.token > self.newest_token
            self.newest_token = grant.token

    def close(self) -> None:
        self.grant.release()
        self.coordinator.close()
        self.client.stop()
        self.client.close()


@pytest.mark.timeout(300)
def test_one_server_grows_into_three_and_shrinks_again(tmp_path: Path) -> None:
    one, back = tmp_path / "one", tmp_path / "back"
    with EmbeddedServer(data=one, max_session_timeout=SESSION_S) as server:
        program = Program(server.hosts)
        program.check(server.hosts)
    limit = {"maxSessionTimeout": str(int(SESSION_S * 1000))}
    with started(tick_time_ms=2000, sync_limit=10, config=limit, data=one) as ensemble:
        program.check(ensemble.hosts)
        leader = ensemble.leader()
        for member in ensemble.members:
            member.kill()
        shutil.copytree(leader.data, back)
    with EmbeddedServer(data=back, max_session_timeout=SESSION_S) as server:
        program.check(server.hosts)
        program.close()

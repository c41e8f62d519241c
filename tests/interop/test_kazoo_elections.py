"""Hosts of kazoo's Election switch one by one to `LeaderElection` or `zkcoord elect`."""

import asyncio
import subprocess
from concurrent.futures import wait

import pytest
from kazoo.client import KazooClient

from tests.support.subprocesses import cli
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, ZkLock
from zkcoord.recipes import AsyncLeaderElection, LeaderElection
from zkcoord.server import EmbeddedServer


@pytest.fixture
def hosts():
    with EmbeddedServer(container_check_interval=0.02) as server:
        yield server.hosts


def check_directory_stays(zk: KazooClient, coordinator, path):
    with ZkLock("/container", client=coordinator):
        pass
    wait_until(lambda: not zk.exists("/container"))
    assert zk.exists(path)


@pytest.mark.parametrize("name", ["new", "10.0.0.7", None])
def test_leadership_passes_both_ways_and_both_see_the_names(zk, coordinator, path, name):
    old, new = zk.Election(path, "old"), LeaderElection(path, client=coordinator, name=name, dialect="kazoo")

    def lead():
        with new.lead(timeout=PATIENCE_S):
            return old.contenders()

    with new.lead(timeout=PATIENCE_S) as term:
        term.proclaim("here")
        waiting = in_thread(old.lock.acquire)
        wait_until(lambda: [name or "", "old"] == old.contenders())
        assert (name, "here", False) == (new.leader().name, new.leader().value, waiting.done())
    assert waiting.result(PATIENCE_S)
    waiting = in_thread(lead)
    wait_until(lambda: waiting.done() or ["old", name or ""] == old.contenders())
    assert not wait([waiting], timeout=0.2).done
    assert ("old", None, False) == (new.leader().name, new.leader().value, new.is_leading)
    old.lock.release()
    assert [name or ""] == waiting.result(PATIENCE_S)
    check_directory_stays(zk, coordinator, path)


def test_candidate_for_asyncio(zk, coordinator, path):
    async def lead():
        async with AsyncLeaderElection(path, client=coordinator, name="new", dialect="kazoo").lead():
            return zk.Election(path).contenders()

    assert ["new"] == asyncio.run(lead())


@pytest.mark.system
@pytest.mark.parametrize("option", ["--identifier", "--label"])
def test_elect(hosts, zk, coordinator, path, option):
    command = "elect", "--dialect", "kazoo", option, "new", path, "--", "sh", "-c", "echo leads; read line"
    process, old = cli.start(hosts, *command, stdin=subprocess.PIPE), zk.Election(path, "old")
    try:
        assert "leads\n" == process.stdout.readline()
        assert not old.lock.acquire(blocking=False)
        (seen,) = old.contenders()
        assert "new" == seen if option == "--identifier" else '"label":"new"' in seen
    finally:
        assert 0 == cli.finish(process, "\n")[0]
    check_directory_stays(zk, coordinator, path)


@pytest.mark.parametrize(
    "wrong", [{"dialect": "curator"}, {"label": "a"}, {"identifier": b"a"}, {"identifier": "a" * 2**21}]
)
def test_wrong_identifier(wrong):
    with pytest.raises(ConfigError, match="identifier"):
        ZkLock("/a", **{"dialect": "kazoo", "identifier": "a", **wrong})

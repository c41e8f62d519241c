"""
What is on disk after random operations: exactly what the server has in memory, and what a real server shows when it is
started on a copy. And the reverse, with a folder that a real server wrote under load.
"""

import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from kazoo.client import KazooClient
from kazoo.exceptions import InvalidACLError, NoAuthError

from tests.conftest import own_server
from tests.support.checks.differential import Player
from tests.support.checks.stored import live, plain, stored
from tests.support.samples.random_steps import STEPS
from tests.support.servers.zk_raw import RawClient, create, multi
from tests.support.servers.zookeeper import Server, ZooKeeperServer, first_address, four_letter
from tests.support.waiting import PATIENCE_S
from zkcoord.server import EmbeddedServer, journal
from zkcoord.server import records as r
from zkcoord.server.codes import Op
from zkcoord.server.data_folder import load, write_snapshot

# 20 ms each. `python -m tests.tools.full stored` plays more.
EXAMPLES = int(os.environ.get("ZKCOORD_STORED_EXAMPLES") or 25)
# No container, TTL node or session may go while a sequence runs.
NEVER_S = 86_400
#: Sessions outlive all moves.
SESSION_S = 600.0
WRITERS, WRITES = 8, 250
ANYBODY = r.ACL(31, r.Id("world", "anyone"))


def play(hosts: str, examples: int, check: Callable[[], None] = lambda: None) -> None:
    """Play random sequences, and leave their znodes and sessions there."""
    played = 0

    @settings(
        max_examples=examples,
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(steps=st.lists(STEPS, min_size=5, max_size=40))
    def play_one(steps: list[Any]) -> None:
        nonlocal played
        played += 1
        player = Player(hosts, f"/r{played}")
        for step in steps:
            player._step(step)
        check()
        player._clients[0].close_session()
        for client in player._clients[1:]:
            client.close()

    play_one()


@pytest.mark.slow
def test_folder_holds_the_live_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "RESERVE_BYTES", 4096)  # the folder is copied again and again
    monkeypatch.setattr(journal, "STEP_BYTES", 65536)
    data, copy = tmp_path / "data", tmp_path / "copy"

    def check() -> None:
        expected = live(server)
        state = stored(data, copy)
        assert expected == plain(state)
        shutil.rmtree(copy)
        copy.mkdir()
        write_snapshot(copy, state)
        (copy / f"log.{state.tree.last_zxid + 1:x}").touch()
        assert expected == plain(load(copy).state)

    with EmbeddedServer(
        data=data,
        container_check_interval=NEVER_S,
        min_session_timeout=NEVER_S,
        max_session_timeout=NEVER_S,
        max_frame_bytes=65536,
    ) as server:
        play(server.hosts, EXAMPLES, check)


@pytest.mark.system
@pytest.mark.real
def test_folders_change_hands(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    with ours_on(ours) as server:
        play(server.hosts, 10)
        expected = shown(server)
    real = ZooKeeperServer(
        container_check_ms=NEVER_S * 1000,
        config={"maxSessionTimeout": str(int(SESSION_S * 1000))},
        java_options=("-Dzookeeper.snapCount=100",),
        data=ours,
    )
    for started in own_server(real):
        assert expected == shown(started)
        write_under_load(started.hosts)
        # Not after a restart: ZooKeeper 3.8 may refuse to start on its own folder, when an ACL went out of use while it
        # wrote a snapshot ("Failed to fetch acls").
        expected = shown(started)
        started.kill()
        shutil.copytree(started.data, theirs)
    assert len(list((theirs / "version-2").glob("snapshot.*"))) > 3
    with ours_on(theirs) as server:
        assert expected == shown(server)
    assert "" == caplog.text


def ours_on(data: Path) -> EmbeddedServer:
    return EmbeddedServer(data=data, container_check_interval=NEVER_S, max_session_timeout=SESSION_S)


def write_under_load(hosts: str) -> None:
    """Create, change and delete on many connections, so that the real server's snapshots are taken in between."""
    undone = multi(
        (Op.CREATE, create("/undone")),
        (Op.SET_DATA, r.SetDataRequest("/none", b"", -1)),
        (Op.CREATE, create("/b")),
    )
    clients = [RawClient(hosts, timeout_ms=int(SESSION_S * 1000)) for _ in range(WRITERS)]
    for number, client in enumerate(clients):
        client.call(Op.CREATE, create(f"/load{number}"))
    for turn in range(WRITES // 5):
        for number, client in enumerate(clients):
            path = f"/load{number}/n"
            somebody = r.ACL(31, r.Id("digest", f"{number}:{turn}"))
            client.send(Op.CREATE, create(path, b"x", acl=(ANYBODY, somebody)))
            client.send(Op.CREATE, create(f"{path}/below", b"", 1))
            client.send(Op.SET_DATA, r.SetDataRequest(path, b"y", -1))
            client.send(Op.DELETE, r.PathVersionRequest(f"{path}/below", -1))
            client.send(Op.DELETE, r.PathVersionRequest(path, -1))
        for client in clients:
            for op in (Op.CREATE, Op.CREATE, Op.SET_DATA, Op.DELETE, Op.DELETE):
                assert 0 == client.receive(op).error
    for client in clients[1:]:
        client.call(Op.CREATE, create("/load0/e-", b"", 3))
        client.call(Op.MULTI, undone)
        client.close()
    clients[0].close_session()


def shown(server: Server) -> dict[str, Any]:
    """All that clients see: data, Stat, ACL and children of every znode, and the live sessions."""
    text = four_letter(*first_address(server.hosts), "dump").partition("ephemeral nodes dump")[0]
    found: dict[str, Any] = {"sessions": set(re.findall(r"^\t(0x\w+)$", text, re.MULTILINE))}
    client = KazooClient(server.hosts, auth_data=[("digest", "one:1"), ("digest", "two:2")])
    client.start(PATIENCE_S)
    waiting = ["/"]
    while waiting:
        path = waiting.pop()
        found[path] = [_seen(look, path) for look in (client.get, client.get_acls, client.get_children)]
        if isinstance(found[path][2], list):
            waiting += [f"{path.rstrip('/')}/{name}" for name in found[path][2]]
    client.stop()
    client.close()
    return found


def _seen(look: Callable[[str], Any], path: str) -> Any:
    try:
        answer = look(path)
    except (NoAuthError, InvalidACLError) as error:
        return type(error)
    return sorted(answer) if isinstance(answer, list) else (answer[0], tuple(answer[1]))

"""A team that has rights only below its own znode, and none on "/", can do everything."""

import pytest
from kazoo.exceptions import NoAuthError
from kazoo.security import make_digest_acl

from tests.conftest import own_server
from tests.support.servers.zookeeper import ZooKeeperServer
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Coordinator, ZkLock, znodes
from zkcoord.cli.app import run
from zkcoord.server import EmbeddedServer


def protect(server):
    with Coordinator(server.hosts) as admin:
        znodes.create("/team", client=admin)
        admin.client.set_acls("/", [make_digest_acl("admin", "secret", all=True)])
    return server.hosts


@pytest.fixture(scope="module", params=["embedded", pytest.param("real", marks=pytest.mark.real)])
def protected(request):
    if request.param == "real":
        yield from map(protect, own_server(ZooKeeperServer()))
        return
    with EmbeddedServer(exists_needs_read=True) as server:
        yield protect(server)


@pytest.fixture
def team(protected, monkeypatch):
    monkeypatch.setenv("ZKCOORD_STATE", "/team/state")
    with Coordinator(protected) as coordinator:
        yield coordinator


def test_the_embedded_server_checks_the_acl_of_exists_only_if_asked(tmp_path):
    with EmbeddedServer(data=tmp_path) as server, Coordinator(protect(server)) as stranger:
        assert znodes.get("/team", client=stranger)
        assert stranger.client.exists("/")
    with (
        EmbeddedServer(data=tmp_path, exists_needs_read=True) as server,
        Coordinator(server.hosts) as stranger,
    ):
        assert znodes.get("/team", client=stranger)
        assert stranger.client.exists("/missing") is None
        with pytest.raises(NoAuthError):
            stranger.client.exists("/")


@pytest.mark.system
@pytest.mark.parametrize(
    "words",
    [
        *(
            f"{name} /team"
            for name in "doctor locks tree deadlocks elections jobs history sessions gc".split()
        ),
        *(f"{name} /team/a" for name in ("holders", "why", "top --once")),
    ],
)
def test_command_works(words, protected, team, capsys):
    with ZkLock("/team/a", client=team, timeout=PATIENCE_S):
        code = run(["--hosts", protected, *words.split()])

    said = "".join(capsys.readouterr())
    assert 0 == code, said
    assert "cannot be reached" not in said


@pytest.mark.system
def test_a_lock_is_broken_and_the_history_shows_it(protected, team, capsys):
    grant = ZkLock("/team/b", client=team).acquire(timeout=PATIENCE_S)

    assert 0 == run(
        ["--hosts", protected, "break", "/team/b", f"--token={grant.token}", "--yes", "--reason", "stuck"]
    )
    assert grant.lost.wait(PATIENCE_S)
    grant.release()
    capsys.readouterr()
    assert 0 == run(["--hosts", protected, "history", "/team/b"])
    assert "stuck" in capsys.readouterr().out


@pytest.mark.system
def test_what_an_interrupted_call_has_left_is_deleted(team):
    znodes.create("/team/left", b"mine", client=team)

    znodes.delete_later("/team/left", b"mine", client=team)

    wait_until(lambda: znodes.get("/team/left", client=team) is None)

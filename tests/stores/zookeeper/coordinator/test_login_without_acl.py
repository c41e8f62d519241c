"""A client with a password and no ACL creates nothing, since everybody could read it. All else works."""

import asyncio
import sys

import pytest
from kazoo.security import OPEN_ACL_UNSAFE

from tests.support.samples.recipe_uses import USES
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S
from zkcoord import AsyncZkLock, ConfigError, Coordinator, ZkLock, ZkMultiLock, ZkSemaphore, recipes, znodes
from zkcoord.cli.app import run
from zkcoord.compat import Lock
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.servers("embedded")

LOGIN = [("digest", "app:example")]


@pytest.fixture
def embedded_server():
    """One for each test, which looks at all of its znodes."""
    with EmbeddedServer() as server:
        yield server


@pytest.fixture(params=["own", "borrowed", "later"])
def client(request, make_coordinator, make_client):
    if request.param == "own":
        return make_coordinator(auth=LOGIN)
    if request.param == "borrowed":
        return make_coordinator(kazoo=make_client(auth_data=LOGIN))
    own = make_coordinator()
    own.connect(PATIENCE_S).add_auth(*LOGIN[0])
    return own


def refused():
    return pytest.raises(ConfigError, match=r"open to everybody: give .*acl=.*OPEN_ACL_UNSAFE")


CREATES = {
    "lock": lambda path, client: ZkLock(path, client=client).acquire(),
    "async lock": lambda path, client: asyncio.run(AsyncZkLock(path, client=client).acquire()),
    "multi-lock": lambda path, client: ZkMultiLock([path, f"{path}-2"], client=client).acquire(),
    "resize": lambda path, client: ZkSemaphore(path, permits=None, client=client).resize(2),
    "create": lambda path, client: znodes.create(path, client=client),
    "transaction": lambda path, client: znodes.transaction(lambda it: it.create("/a"), client=client),
    **USES,
}


@pytest.mark.parametrize("name", CREATES)
def test_nothing_is_created(client, zk, name):
    before = zk.get_children("/")
    with refused():
        CREATES[name]("/app/settings", client)
    client.close()

    assert before == zk.get_children("/")


def test_a_lock_of_compat_creates_nothing(make_client, zk):
    with refused():
        Lock(make_client(auth_data=LOGIN), "/app").acquire(timeout=PATIENCE_S)

    assert zk.exists("/app") is None


def test_existing_znodes_are_read_and_changed(client, zk):
    zk.create("/a", b"1")

    assert b"1" == znodes.get("/a", client=client).data
    assert 1 == znodes.set("/a", b"2", client=client)
    assert recipes.update_many(["/a", "/absent"], lambda _: {"/a": b"3"}, client=client)
    assert znodes.transaction(lambda it: it.delete("/a", 2), client=client)


def test_a_queue_that_nobody_has_used_is_read_as_empty(client, zk):
    queue = recipes.WorkQueue("/mail", client=client)

    assert (0, []) == (queue.size(), queue.dead())
    assert zk.exists("/mail") is None


def test_open_znodes_can_be_asked_for(make_coordinator, make_client, zk):
    borrowed = make_client(auth_data=LOGIN, default_acl=OPEN_ACL_UNSAFE)
    for path, one in {"/a": make_coordinator(auth=LOGIN, acl=OPEN_ACL_UNSAFE), "/b": borrowed}.items():
        assert znodes.create(path, client=one)
        assert OPEN_ACL_UNSAFE == zk.get_acls(path)[0]


def test_the_acl_of_a_lock_is_not_that_of_other_znodes(make_coordinator):
    with ZkLock("/a", client=make_coordinator(auth=LOGIN), acl=OPEN_ACL_UNSAFE) as grant, refused():
        grant.transaction().create("/b")


@pytest.mark.parametrize(
    "command",
    [pytest.param("run /a -- true", marks=pytest.mark.system), "pause /job --for 1h", "forget /job --yes"],
)
def test_a_command_names_its_option(coordinator, hosts, capsys, command):
    recipes.once("/job", slot="1d", client=coordinator)(lambda: None)()
    words = ["--hosts", hosts, "--auth", "digest:app:example", *command.split()]

    assert 64 == run(words)
    assert "give --acl, or set ZKCOORD_ACL" in capsys.readouterr().err
    assert 0 == run(["--acl", "world:anyone:cdrwa", *words])


def test_an_operator_breaks_a_lock_and_is_told_that_no_event_is_kept(hosts, zk, capsys, monkeypatch):
    monkeypatch.setattr("zkcoord._runtime.settings._logged_warnings", set())
    with Coordinator(hosts, acl=OPEN_ACL_UNSAFE) as holder:
        monkeypatch.setattr(holder.notes, "record", lambda *_, **__: None)  # its own event of the loss
        grant = ZkLock("/a", client=holder).acquire(timeout=PATIENCE_S)
        login = "--hosts", hosts, "--auth", "digest:app:example"

        assert 0 == run([*login, "break", "/a", "--yes", "--token", str(grant.token)])
        grant.release()

    assert "no notes and events are kept: this client logs in" in capsys.readouterr().err
    assert zk.exists("/zkcoord") is None


@pytest.mark.system
def test_cron_does_not_start(hosts, tmp_path):
    (crontab := tmp_path / "crontab").write_text("# job: /job\n0 3 * * * true\n")
    login = "--hosts", hosts, "--auth", "digest:app:example"

    done = programs.run([sys.executable, "-m", "zkcoord", *login, "cron", str(crontab)])

    assert (64, True) == (done.returncode, "open to everybody" in done.stderr)

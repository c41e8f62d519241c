"""Login, ACL and TLS go with ZKCOORD_HOSTS, but never weaken a program's own, and reach no other servers."""

import sys

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_digest_acl

from tests.support.subprocesses import programs
from zkcoord import ConfigError, Coordinator, ZkLock, configure, configure_from_env, znodes
from zkcoord._stores.zookeeper.coordinator import default
from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.servers("embedded")

APP = make_digest_acl("app", "example", all=True)
OF_APP, LOGIN = f"digest:{APP.id.id}:cdrwa", {("digest", "app:example")}


@pytest.fixture
def embedded_server():
    """One for each test: closed znodes stay behind."""
    with EmbeddedServer() as server:
        yield server


@pytest.fixture
def export(monkeypatch):
    def set_all(**variables):
        for name, value in variables.items():
            monkeypatch.setenv(f"ZKCOORD_{name}", value)

    monkeypatch.delenv("ZKCOORD_HOSTS", raising=False)
    monkeypatch.setattr("zkcoord._runtime.settings._logged_warnings", set())
    default.reset()
    yield set_all
    default.reset()


def kazoo_of(*hosts, **options):
    """Return the client of a coordinator, which does not connect."""
    with Coordinator(*hosts, **options) as coordinator:
        return coordinator.client


@pytest.mark.parametrize("way", ["default", "configure", "Coordinator"])
def test_what_a_program_stores_is_closed_as_the_variables_say(export, hosts, coordinator, caplog, way):
    export(HOSTS=hosts, AUTH="digest:app:example", ACL="auth::cdrwa")
    if way == "configure":
        configure(session_timeout=20)

    with Coordinator() if way == "Coordinator" else Coordinator.of() as client:
        znodes.create("/settings", b"private", client=client)
        assert [APP] == client.client.get_acls("/settings")[0]

    with pytest.raises(ConfigError, match="credentials"):
        znodes.get("/settings", client=coordinator)
    assert "" == caplog.text


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, (False, False)),
        ({"ca": None, "auth": []}, (False, False)),
        ({"verify_certs": True}, (True, False)),
        ({"verify_certs": True, "check_hostname": True}, (True, True)),
        ({"tls": True}, (True, True)),
        ({"tls": True, "check_hostname": False}, (True, False)),
    ],
)
def test_variables_turn_off_no_check_that_the_program_wants(export, monkeypatch, options, expected):
    contexts = []
    monkeypatch.setattr(
        "zkcoord._stores.zookeeper.kazoo.client.make_context", lambda **it: contexts.append(it)
    )
    export(HOSTS="zk.invalid", TLS="1", VERIFY_CERTS="0", CHECK_HOSTNAME="0", AUTH="digest:app:example")

    client = kazoo_of(**options)

    assert (True, LOGIN) == (client.use_ssl, client.auth_data)
    assert [expected] == [(one["verify_certs"], one["check_hostname"]) for one in contexts]


def test_a_programs_own_login_acl_and_timeout_stand_alone(export):
    export(HOSTS="zk.invalid", AUTH="digest:ops:other", KERBEROS="1", ACL="world:anyone:cdrwa")
    export(SESSION_TIMEOUT="3")

    with Coordinator(auth=[*LOGIN], acl=[APP]) as own:
        assert (LOGIN, None) == (own.client.auth_data, own.client._connection.sasl_options)
        assert ((APP,), 10) == (own.acl, own.requested_timeout)


def test_credentials_go_to_no_other_servers(export, caplog):
    export(AUTH="digest:app:example", TLS="1")
    clients = [kazoo_of()]
    assert ["ZKCOORD_AUTH ZKCOORD_TLS"] == [one.zkcoord_fields["setting"] for one in caplog.records]

    export(HOSTS="zk.invalid")
    clients.append(kazoo_of("other.invalid"))
    with default.redirected("test.invalid"):
        clients.append(Coordinator.of().client)

    assert [(set(), False)] * 3 == [(one.auth_data, one.use_ssl) for one in clients]


@pytest.mark.parametrize("acl", [OF_APP, f"{OF_APP} world:anyone:r", "sasl:app:cdrwa", "x509:CN=app:cdrwa"])
@pytest.mark.parametrize("auth", [[], [("digest", "ops:other")]])
def test_a_program_creates_no_znode_that_it_could_not_use(export, hosts, zk, acl, auth):
    export(HOSTS=hosts, ACL=acl)
    zk.create("/open", b"1")

    with Coordinator(auth=auth) as client:
        for create in (ZkLock("/a/b", client=client).acquire, lambda: znodes.create("/a", client=client)):
            with pytest.raises(ConfigError, match="ZKCOORD_ACL would shut this client out"):
                create()
        assert b"1" == znodes.get("/open", client=client).data

    assert zk.exists("/a") is None


@pytest.mark.parametrize(("acl", "expected"), [(OF_APP, [APP]), ("world:anyone:cdrwa", OPEN_ACL_UNSAFE)])
def test_a_login_of_the_program_takes_the_acl_of_the_variable(export, hosts, acl, expected):
    export(HOSTS=hosts, ACL=acl)

    with Coordinator(auth=[*LOGIN]) as client:
        znodes.create("/a", client=client)
        assert expected == client.client.get_acls("/a")[0]


@pytest.mark.parametrize("acl", ["sasl:app:cdrwa", "auth::cdrwa"])
def test_a_sasl_login_counts_for_the_acl(export, acl):
    export(HOSTS="zk.invalid", AUTH="sasl:app:example", ACL=acl)

    with Coordinator() as client:
        assert [acl.partition(":")[0]] == [one.id.scheme for one in client.acl]


@pytest.mark.system
def test_a_child_of_run_gets_its_login_only_from_a_file(export, hosts, tmp_path):
    def child(**login):
        code = "import zkcoord; zkcoord.ZkLock('/inner', timeout=10).acquire().release()"
        words = [sys.executable, "-m", "zkcoord", "run", "/job", "--", sys.executable, "-c", code]
        return programs.run(words, env=programs.environment() | login)

    export(HOSTS=hosts, ACL=OF_APP)
    (file := tmp_path / "auth").write_text("digest:app:example")
    file.chmod(0o600)

    assert "ZKCOORD_AUTH_FILE" in child(ZKCOORD_AUTH="digest:app:example").stderr
    assert 0 == child(ZKCOORD_AUTH_FILE=str(file)).returncode


def assert_refused(words, capsys):
    for start in (Coordinator, Coordinator.from_env, configure, configure_from_env):
        with pytest.raises(ConfigError, match=words):
            start()
    assert exit_codes.USAGE == run(["locks"])
    assert words in capsys.readouterr().err


@pytest.mark.parametrize("text", ["", "\n", "# digest:app:example\n"])
def test_file_without_credentials_is_refused(embedded_server, export, tmp_path, capsys, text):
    (file := tmp_path / "auth").write_text(text)
    file.chmod(0o600)
    export(HOSTS=embedded_server.hosts, AUTH_FILE=str(file))

    assert_refused("has no credentials: write one into it, or name no file", capsys)


@pytest.mark.parametrize(
    "name", ["zkcoord_auth", "ZKCOORD_AUTHFILE", "zkcoord_kerberos", "ZKCOORD_ACLS", "\ufeffZKCOORD_TLS"]
)
def test_misspelt_protection_is_refused(embedded_server, export, monkeypatch, capsys, name):
    export(HOSTS=embedded_server.hosts)
    monkeypatch.setenv(name, "1")

    assert_refused("is not read", capsys)


def test_misspelt_name_that_changes_nothing_is_accepted(embedded_server, export, monkeypatch):
    export(HOSTS=embedded_server.hosts, ACLS=OF_APP, AUTHFILE="", SESSIONTIMEOUT="5")
    monkeypatch.setenv("zkcoord_tls", "false")

    kazoo_of(acl=[APP])
    kazoo_of(embedded_server.hosts)
    assert 0 == run(["locks", "--acl", OF_APP])

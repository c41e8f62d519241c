"""
Each way in which a real ZooKeeper turns a client away: ``python -m tests.tools.full refusals``.

Kerberos needs pykerberos, and MIT's krb5kdc, kdb5_util, kadmin.local and kinit on the path.
"""

import shutil
import socket
import subprocess
from contextlib import contextmanager

import pytest

from tests.support.servers.tls import CERTIFICATE, ELSEWHERE, KEY
from tests.support.servers.zookeeper import ZooKeeperServer, four_letter, free_port
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConnectionLostError, Coordinator, ZkLock
from zkcoord.cli.app import run
from zkcoord.errors import LoginRefusedError, explain

pytestmark = pytest.mark.timeout(300)

AUTH = "org.apache.zookeeper.server.auth"
SASL = f"-Dzookeeper.authProvider.1={AUTH}.SASLAuthenticationProvider"
REQUIRED = "-Dzookeeper.sessionRequireClientSASLAuth=true"


@pytest.fixture
def ask(monkeypatch, capsys):
    """Checks library, commands and doctor with these variables. Without `words`, all must work."""

    def check(hosts, words=None, code=64, doctor=None, is_final=False, **variables):
        with monkeypatch.context() as patch:
            for name, value in {"hosts": hosts, "acl": "world:anyone:cdrwa", **variables}.items():
                patch.setenv(f"ZKCOORD_{name.upper()}", str(value))
            with Coordinator.from_env(session_timeout=20) as coordinator:
                lock = ZkLock("/a", client=coordinator)
                if words is None:
                    lock.acquire(timeout=PATIENCE_S).release()
                    assert (0, 0) == (run(["run", "/a", "--", "true"]), run(["locks"]))
                    return
                with pytest.raises(LoginRefusedError if code == 64 else ConnectionLostError) as caught:
                    lock.acquire(timeout=None if code == 64 else 3)
            assert words in explain(caught.value)
            timeout = ["--timeout", "1h" if code == 64 or is_final else "2"]
            for command in ("locks", "run /a -- true", "run --slot day /job -- true"):
                assert code == run([*timeout, *command.split()]), command
                assert words in capsys.readouterr().err, command
            assert 69 == run([*timeout, "doctor"])
            assert (doctor or words) in capsys.readouterr().out

    return check


def jaas(tmp_path, module):
    (tmp_path / "jaas").write_text(f"Server {{ {module}; }};")
    return SASL, "-Dzookeeper.fips-mode=false", f"-Djava.security.auth.login.config={tmp_path / 'jaas'}"


@pytest.mark.parametrize("is_required", [False, True])
def test_digest_md5(ask, tmp_path, is_required):
    options = jaas(tmp_path, f'{AUTH}.DigestLoginModule required user_app="ex:ample"')
    with ZooKeeperServer(java_options=options + (REQUIRED,) * is_required) as server:
        ask(server.hosts, auth="sasl:app:ex:ample")
        ask(server.hosts, "user or password is wrong", auth="sasl:app:other")
        ask(server.hosts, "user or password is wrong", auth="sasl:nobody:other")
        ask(server.hosts, "requires a login" if is_required else None)


def test_schemes(ask):
    options = "enforce.auth.enabled=true enforce.auth.schemes=digest ensembleAuthName=shop"
    options += f" authProvider.1={AUTH}.EnsembleAuthenticationProvider"
    with ZooKeeperServer(java_options=tuple(f"-Dzookeeper.{one}" for one in options.split())) as server:
        ask(server.hosts, auth="digest:app:example ensemble:shop")
        ask(server.hosts, "requires a login")
        ask(server.hosts, "scheme", auth="app:example")
        ask(server.hosts, "ensembleAuthName", auth="digest:app:example ensemble:other")
        ask(server.hosts, "does not offer SASL", auth="sasl:app:example")


@pytest.mark.parametrize("limit", ["maxClientCnxns", "maxCnxns"])
def test_too_many_connections(ask, limit):
    with (
        ZooKeeperServer(config={limit: "2"}) as server,
        Coordinator(server.hosts) as first,
        Coordinator(server.hosts) as second,
    ):
        first.connect(PATIENCE_S), second.connect(PATIENCE_S)
        ask(server.hosts, limit, 69)


def test_throttled_connections(ask):
    config = {"connection_throttle_tokens": "1", "connection_throttle_fill_time": "3600000"}
    with ZooKeeperServer(config=config) as server, Coordinator(server.hosts) as first:
        first.connect(PATIENCE_S)
        ask(server.hosts, "throttles", 69)


@pytest.mark.parametrize("is_read_only", [False, True])
def test_no_quorum(ask, tmp_path, monkeypatch, is_read_only):
    ports = [free_port() for _ in range(3)]
    config = {f"server.{n}": f"127.0.0.1:{free_port()}:{port}" for n, port in enumerate(ports, 1)}
    config |= {"initLimit": "5", "syncLimit": "2"}
    server = ZooKeeperServer(config=config, java_options=(f"-Dreadonlymode.enabled={is_read_only}",))

    def make_data():
        server.data.mkdir()
        (server.data / "myid").write_text("1")

    def is_up():
        wanted = "read-only" if is_read_only else "not currently"
        return listens(server.port) and wanted in four_letter("127.0.0.1", server.port, "srvr")

    # `start` would wait for a quorum.
    monkeypatch.setattr(server, "_make_data", make_data)
    monkeypatch.setattr("zkcoord.testing.installed.wait_until_ready", lambda *_, **__: wait_until(is_up))
    monkeypatch.setattr("zkcoord.testing.installed.four_letter", lambda *_: str(server.data))
    with server:
        ask(server.hosts, "no quorum", 69, doctor="it is read-only" if is_read_only else "serves no clients")
        if not is_read_only:
            ask(f"127.0.0.1:{ports[0]}", "client port", 69)


def test_tls(ask, tmp_path):
    ours, other, port = tmp_path / "ours.pem", tmp_path / "other.pem", free_port()
    ours.write_text(KEY + CERTIFICATE)
    other.write_text(KEY + ELSEWHERE)
    config = {
        "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
        "secureClientPort": str(port),
        "secureClientPortAddress": "127.0.0.1",
        "ssl.keyStore.location": str(ours),
        "ssl.trustStore.location": str(ours),
    }
    options = *jaas(tmp_path, f'{AUTH}.DigestLoginModule required user_app="example"'), REQUIRED
    with ZooKeeperServer(config=config, java_options=options) as server:
        hosts, files = f"localhost:{port}", {"tls": 1, "ca": ours, "certfile": ours, "keyfile": ours}
        ask(hosts, auth="sasl:app:example", **files)
        ask(hosts, "password is wrong", auth="sasl:app:other", **files)
        ask(hosts, "requires a login", **files)
        ask(hosts, "no trusted authority", 69, is_final=True, tls=1, ca=other)
        ask(hosts, "requires a client certificate", 69, is_final=True, tls=1, ca=ours)
        ask(hosts, "requires TLS", 69)
        ask(server.hosts, "does not use TLS", 69, **files)


def listens(port):
    with socket.socket() as link:
        return 0 == link.connect_ex(("127.0.0.1", port))


@contextmanager
def realm(folder, monkeypatch):
    """Run a Kerberos server on loopback. The keys of app and zookeeper/localhost are in the file ``keytab``."""
    port = free_port()
    (folder / "krb5.conf").write_text(f"""\
[libdefaults]
default_realm = TEST
dns_lookup_kdc = false
dns_lookup_realm = false
dns_canonicalize_hostname = false
qualify_shortname = ""
[realms]
TEST = {{
  kdc = 127.0.0.1:{port}
  kdc_listen = 127.0.0.1:{port}
  kdc_tcp_listen = 127.0.0.1:{port}
  database_name = {folder}/principals
  key_stash_file = {folder}/stash
}}
""")
    files = {"KRB5_CONFIG": "krb5.conf", "KRB5_KDC_PROFILE": "krb5.conf", "KRB5CCNAME": "tickets"}
    for name, file in {**files, "KRB5_CLIENT_KTNAME": "none"}.items():
        monkeypatch.setenv(name, str(folder / file))
    subprocess.run(["kdb5_util", "create", "-s", "-P", "example"], check=True)
    for name in ("app", "zookeeper/localhost", "other/localhost"):
        for query in (f"addprinc -randkey {name}", f"ktadd -k {folder}/keytab {name}"):
            subprocess.run(["kadmin.local", "-q", query], check=True)
    with subprocess.Popen(["krb5kdc", "-n"]) as kdc:
        try:
            wait_until(lambda: listens(port))
            yield
        finally:
            kdc.terminate()


@pytest.mark.skipif(not shutil.which("krb5kdc"), reason="needs MIT's Kerberos server")
def test_kerberos(ask, tmp_path, monkeypatch):
    pytest.importorskip("kerberos")
    module = (
        "com.sun.security.auth.module.Krb5LoginModule required useKeyTab=true storeKey=true"
        f' keyTab="{tmp_path}/keytab" principal="zookeeper/localhost@TEST"'
    )
    options = *jaas(tmp_path, module), REQUIRED, f"-Djava.security.krb5.conf={tmp_path}/krb5.conf"
    with realm(tmp_path, monkeypatch), ZooKeeperServer(java_options=options) as server:
        hosts = f"localhost:{server.port}"
        ask(hosts, "kinit", kerberos=1)
        subprocess.run(["kinit", "-kt", tmp_path / "keytab", "app"], check=True)
        ask(hosts, kerberos=1)
        ask(hosts, "not found in Kerberos database", kerberos=1, kerberos_service="unknown")
        ask(hosts, "does not accept the Kerberos ticket", kerberos=1, kerberos_service="other")

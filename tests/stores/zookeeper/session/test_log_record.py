"""A transaction that is too long for ZooKeeper's log gets a warning, or is refused on request. No other one is."""

import asyncio
import re
import subprocess

import pytest
from kazoo.client import KazooClient
from kazoo.protocol.serialization import Create
from kazoo.security import CREATOR_ALL_ACL, make_acl

from tests.conftest import own_server
from tests.support.servers.tls import CERTIFICATE, KEY
from tests.support.servers.zookeeper import THRIFTY, ZooKeeperServer, free_port
from tests.support.waiting import PATIENCE_S
from zkcoord import (
    AsyncZkLock,
    AsyncZkMultiLock,
    ConfigError,
    Coordinator,
    ZkLock,
    ZkMultiLock,
    configure,
    znodes,
)
from zkcoord._stores.zookeeper.coordinator import default as _default
from zkcoord._stores.zookeeper.kazoo.identities import Identities
from zkcoord._stores.zookeeper.session.budget import MAX_LOG_RECORD_BYTES
from zkcoord._stores.zookeeper.session.log_record import check_record
from zkcoord.recipes import AsyncWorkQueue, WorkQueue
from zkcoord.server import EmbeddedServer

#: 20 znodes with these identities fit into a record, 21 do not.
LOGINS = [("digest", f"{letter * 50_000}:example") for letter in "ab"]

LENIENT = {"refuse_large_transactions": False}


def batch(client, paths):
    with WorkQueue("/queue", client=client) as queue:
        queue.put_many([b""] * len(paths))


def transaction(client, paths):
    assert znodes.transaction(lambda writes: [*map(writes.create, paths)], client=client)


def fenced(client, paths):
    with ZkLock("/lock", client=client) as grant, grant.transaction() as writes:
        for path in paths:
            writes.create(path)


def multi_lock(client, paths):
    ZkMultiLock(paths, client=client).acquire(timeout=PATIENCE_S).release()


async def batch_async(client, paths):
    async with AsyncWorkQueue("/queue", client=client) as queue:
        await queue.put_many([b""] * len(paths))


async def transaction_async(client, paths):
    assert await znodes.transaction_async(lambda writes: [*map(writes.create, paths)], client=client)


async def fenced_async(client, paths):
    async with AsyncZkLock("/lock", client=client) as grant, grant.transaction() as writes:
        for path in paths:
            writes.create(path)


async def multi_lock_async(client, paths):
    async with AsyncZkMultiLock(paths, client=client, timeout=PATIENCE_S):
        pass


WAYS = [
    batch,
    transaction,
    fenced,
    multi_lock,
    batch_async,
    transaction_async,
    fenced_async,
    multi_lock_async,
]


def send(way, client, count):
    if coroutine := way(client, [f"/n{number}" for number in range(count)]):
        asyncio.run(coroutine)


def long_records(data):
    """Return the sizes above 1 MB in the logs of a data directory, oldest first."""
    sizes = []
    for file in sorted(data.glob("version-2/log.*"), key=lambda file: int(file.suffix[1:], 16)):
        log, at = file.read_bytes(), 16
        while size := int.from_bytes(log[at + 8 : at + 12]):
            sizes.append(size)
            at += 13 + size
    return [size for size in sizes if size > 1_000_000]


@pytest.fixture
def stored(tmp_path):
    with EmbeddedServer(data=tmp_path, max_frame_bytes=4_000_000) as server:
        yield server.hosts


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("count", "warnings"), [(20, 0), (21, 1)])
def test_on_request_it_is_sent_with_a_warning(stored, tmp_path, caplog, way, count, warnings):
    with Coordinator(stored, auth=LOGINS, acl=CREATOR_ALL_ACL, **LENIENT) as client:
        send(way, client, count)

    said = [one.message for one in caplog.records if one.message.startswith("transaction.too_large")]
    assert warnings == sum(size > MAX_LOG_RECORD_BYTES for size in long_records(tmp_path))
    assert bool(warnings) == bool(said)
    assert all("split the batch" in one and "refuse_large_transactions=False" in one for one in said)


@pytest.mark.parametrize("way", WAYS)
def test_only_a_readable_transaction_is_sent(stored, tmp_path, way):
    with Coordinator(stored, auth=LOGINS, acl=CREATOR_ALL_ACL) as client:
        with pytest.raises(ConfigError, match="split the batch"):
            send(way, client, 21)
        assert ([], None) == (long_records(tmp_path), znodes.get("/n0", client=client))
        send(way, client, 20)

    assert 2_000_000 < max(long_records(tmp_path)) <= MAX_LOG_RECORD_BYTES


def test_configure_decides_also_on_a_test_server(stored, tmp_path):
    with _default.redirected(stored):
        configure(**LENIENT)
        kazoo = Coordinator.of().connect(PATIENCE_S)
        for login in LOGINS:
            kazoo.add_auth(*login)

        assert znodes.transaction(
            lambda writes: [writes.create(f"/{n}", acl=CREATOR_ALL_ACL) for n in range(21)]
        )

    assert max(long_records(tmp_path)) > MAX_LOG_RECORD_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("way", [batch, transaction, fenced, multi_lock])
def test_max_ephemeral_bytes_raises_the_limit(stored, way):
    with Coordinator(stored, auth=LOGINS, acl=CREATOR_ALL_ACL, max_ephemeral_bytes=3_100_000) as client:
        with pytest.raises(ConfigError, match="more than 3100000"):
            send(way, client, 31)
        send(way, client, 30)


@pytest.mark.slow
def test_server_that_accepts_a_larger_request_still_gets_it(stored, tmp_path):
    with (
        Coordinator(stored, auth=LOGINS, acl=CREATOR_ALL_ACL) as client,
        ZkLock("/lock", client=client) as grant,
        grant.transaction() as writes,
    ):
        for name in "abc":
            writes.create(f"/{name}", bytes(800_000))

    assert max(long_records(tmp_path)) > MAX_LOG_RECORD_BYTES


@pytest.mark.slow
def test_later_login_of_a_borrowed_client_counts(stored):
    kazoo = KazooClient(stored, auth_data=LOGINS[:1])
    kazoo.start()
    try:
        with Coordinator(kazoo=kazoo, acl=CREATOR_ALL_ACL) as client:
            send(batch, client, 21)
            kazoo.add_auth(*LOGINS[1])
            with pytest.raises(ConfigError, match="split the batch"):
                send(batch, client, 21)
    finally:
        kazoo.stop()
        kazoo.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "login",
    [
        {"sasl_options": {"mechanism": "GSSAPI"}},
        {"auth_data": [("oidc", "token")]},
        {"use_ssl": True, "certfile": "deleted.pem"},
        {"use_ssl": True, "certfile": __file__},
    ],
)
def test_unknown_name_counts_but_refuses_nothing_by_itself(login):
    identities = Identities(KazooClient(**login))
    identities.read_certificate()

    assert [4 + 28] == identities.sizes()
    check_record([Create("/n", b"", CREATOR_ALL_ACL, flags=2)] * 24_000, identities, 0)  # a full request


# --- the sizes, against ZooKeeper itself

SUBJECTS = {
    "short": "/CN=app",
    "long": "/DC=example/C=DE/ST=Bayern/L=München/street=Weg #1/O=Shop, Inc./OU=  a=b;<c> /CN=app+UID=7"
    "/emailAddress=app@example.com/serialNumber=42" + f"/OU={'u' * 60}" * 5,
}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("logins")
    (folder / "server.pem").write_text(KEY + CERTIFICATE)
    for name, subject in SUBJECTS.items():
        command = f"openssl req -x509 -new -utf8 -multivalue-rdn -key server.pem -out {name} -subj"
        subprocess.run([*command.split(), subject], cwd=folder, check=True)
    (folder / "trusted.pem").write_text("".join((folder / name).read_text() for name in SUBJECTS))
    return folder


@pytest.fixture(scope="module")
def secure_port():
    return free_port()


@pytest.fixture(scope="module")
def secured(files, secure_port):
    package = "org.apache.zookeeper.server"
    (files / "jaas").write_text(
        f'Server {{ {package}.auth.DigestLoginModule required user_billing="example"; }};'
    )
    config = {
        "secureClientPort": str(secure_port),
        "secureClientPortAddress": "127.0.0.1",
        "serverCnxnFactory": f"{package}.NettyServerCnxnFactory",
        "ssl.keyStore.location": str(files / "server.pem"),
        "ssl.trustStore.location": str(files / "trusted.pem"),
        "ssl.hostnameVerification": "false",
        "authProvider.1": f"{package}.auth.SASLAuthenticationProvider",
        "preAllocSize": "1024",
    }
    options = (*THRIFTY, f"-Djava.security.auth.login.config={files / 'jaas'}")
    yield from own_server(ZooKeeperServer(config=config, java_options=options))


def send_the_longest(client):
    """Send a transaction with each kind of operation, which one more byte would make too long."""
    repeated = make_acl("auth", "ignored", read=True)
    acl = [*CREATOR_ALL_ACL, repeated, repeated, make_acl("world", "anyone", read=True)]

    def commit(count, padding):
        def write(writes):
            writes.create("/é", ephemeral=True)
            writes.check("/é", 0)
            writes.set_data("/é", bytes(padding))
            writes.delete("/é")
            for _ in range(count):
                writes.create("/n", b"data", acl, sequence=True)

        assert znodes.transaction(write, client=client, timeout=PATIENCE_S)

    def refused_size(count, padding=0):
        with pytest.raises(ConfigError, match="split the batch") as refusal:
            commit(count, padding)
        return int(re.search(r"take (\d+) bytes", str(refusal.value))[1])

    size = refused_size(1000)
    more, padding = divmod(MAX_LOG_RECORD_BYTES - size, refused_size(1001) - size)
    assert MAX_LOG_RECORD_BYTES + 1 == refused_size(1000 + more, padding + 1)
    commit(1000 + more, padding)


@pytest.mark.system
@pytest.mark.parametrize(
    ("certificate", "auth"),
    [
        (None, [("digest", "zoë:one"), ("digest", "zoë:an:other"), ("ip", "127.0.0.1")]),
        (None, [("sasl", "billing:example")]),
        ("short", [("x509", "unused")]),
        ("long", []),
    ],
)
def test_size_is_that_in_zookeepers_log(secured, secure_port, files, tmp_path, certificate, auth):
    hosts, tls, own = secured.hosts, {}, tmp_path / "client.pem"
    if certificate:
        own.write_text(KEY + (files / certificate).read_text())
        hosts = f"localhost:{secure_port}"
        tls = {"tls": True, "ca": str(files / "server.pem"), "certfile": str(own), "keyfile": str(own)}
    before = long_records(secured.data)
    auth = [*auth, ("digest", f"{'u' * 1000}:example")]
    with Coordinator(f"{hosts}/{tmp_path.name}", auth=auth, acl=CREATOR_ALL_ACL, **tls) as client:
        assert znodes.create("/", client=client, timeout=PATIENCE_S)
        own.write_text(KEY + CERTIFICATE)  # the connection keeps its subject
        send_the_longest(client)

    assert [*before, MAX_LOG_RECORD_BYTES] == long_records(secured.data)


@pytest.mark.system
def test_zookeeper_restarts_with_the_longest_record(secured):
    with Coordinator(secured.hosts, auth=LOGINS, acl=CREATOR_ALL_ACL) as client:
        send_the_longest(client)
    secured.kill()
    secured.start()

    assert MAX_LOG_RECORD_BYTES == long_records(secured.data)[-1]


@pytest.fixture
def roomy():
    yield from own_server(ZooKeeperServer(java_options=(*THRIFTY, "-Djute.maxbuffer=4194304")))


@pytest.mark.system
def test_raised_jute_maxbuffer_reads_what_is_sent_on_request(roomy):
    with Coordinator(roomy.hosts, auth=LOGINS, acl=CREATOR_ALL_ACL, **LENIENT) as client:
        send(transaction, client, 30)
    roomy.kill()
    roomy.start()

    assert long_records(roomy.data)[-1] > MAX_LOG_RECORD_BYTES
    with Coordinator(roomy.hosts, auth=LOGINS) as client:
        assert znodes.get("/n29", client=client, timeout=PATIENCE_S)

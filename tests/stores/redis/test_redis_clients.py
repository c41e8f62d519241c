"""The Redis clients that people have, on real servers."""

import signal
import subprocess
import traceback
from unittest.mock import Mock

import pytest
import redis
import redis.asyncio

from tests.support.faults.link import Link
from tests.support.servers.databases import Redis
from tests.support.servers.redis_cluster import start_cluster, tell
from tests.support.servers.stores import IS_FULL
from tests.support.servers.zookeeper import free_port
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireTimeoutError, ConfigError, ConnectionLostError, RedisLock, close_connections
from zkcoord._runtime.callbacks import wait_logged

MARK = "NotARealSecret"


@pytest.fixture(scope="module")
def server(started, tmp_path_factory):
    folder, port = tmp_path_factory.mktemp("tls"), free_port()
    certify = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=other -keyout key -out cert"
    subprocess.run(certify.split(), cwd=folder, check=True, capture_output=True)
    files = "--tls-cert-file", str(folder / "cert"), "--tls-key-file", str(folder / "key")
    found = started(Redis, "--tls-port", str(port), "--tls-auth-clients", "no", *files)
    found.tls_port = port
    return found


def lock_of(client, path="/a", **options):
    return RedisLock(path, client=client, timeout=PATIENCE_S, **options)


def named(server, name):
    with server.client() as client:
        return [one for one in client.client_list() if one["name"] == name]


@pytest.mark.system
@pytest.mark.parametrize("module", [redis, redis.asyncio])
def test_settings_are_taken_over(server, module):
    options = {"ssl": True, "ssl_cert_reqs": None, "protocol": 2, "decode_responses": True}
    with lock_of(
        module.Redis(host="127.0.0.1", port=server.tls_port, client_name=module.__name__, **options)
    ):
        assert {"2"} == {one["resp"] for one in named(server, module.__name__)}


@pytest.mark.system
def test_function_for_new_connections_is_called(server):
    sizes = []

    def on_connect(connection):
        connection.on_connect()
        sizes.append(connection.socket_connect_timeout)

    with lock_of(server.client(redis_connect_func=on_connect, socket_connect_timeout=17).connection_pool):
        assert {17} == set(sizes)


@pytest.mark.system
@pytest.mark.parametrize(
    "url",
    [
        "rediss://127.0.0.1:{tls}",
        "rediss://127.0.0.1:{tls}?ssl_ca_certs=/no/such/file",
        "rediss://127.0.0.1:{tls}?ssl_ca_certs={file}",
        "rediss://127.0.0.1:{tls}?ssl_certfile={file}",
        "rediss://127.0.0.1:{tls}?ssl_cert_reqs=never",
        "redis://127.0.0.1:{plain}?ssl_cert_reqs=none",
        "redis://127.0.0.1:{plain}?protocol=4&client_name=four",
        "redis://127.0.0.1:{tls}",
        "rediss://127.0.0.1:{plain}",
    ],
)
def test_wrong_setting_is_no_outage(server, url):
    with pytest.raises(ConfigError):
        lock_of(url.format(tls=server.tls_port, plain=server.port, file=__file__)).acquire()


@pytest.mark.system
def test_password_that_the_server_echoes_is_hidden(started, caplog):
    old = started(Redis, "--rename-command", "AUTH", "")
    with pytest.raises(ConfigError) as caught:
        lock_of(f"redis://:{MARK * 20}@127.0.0.1:{old.port}?protocol=2").acquire()
    wait_until(lambda: wait_logged(PATIENCE_S) or "rejects this client" in caplog.text)
    assert MARK not in "".join(traceback.format_exception(caught.value)) + caplog.text


@pytest.mark.system
def test_connections_can_be_closed_and_locks_go_on(server):
    lock = lock_of(server.client(client_name="closed"), lease=300)
    with lock as grant:
        assert named(server, "closed")
        close_connections()
        wait_until(lambda: not named(server, "closed"))
        assert [grant.token] == [member.token for member in lock.queue()]


@pytest.mark.timing
def test_timeout_holds_where_a_step_cannot_be_aborted(server, monkeypatch):
    """As on Windows."""
    monkeypatch.setattr("zkcoord._platform.IS_WINDOWS", True)
    monkeypatch.setattr("zkcoord._stores.redis.client.shut_down_socket", id)
    monkeypatch.setattr("zkcoord._stores.redis.client._SILENT_S", 600)
    link = Link(server.port)
    try:
        lock = lock_of(f"redis://127.0.0.1:{link.port}", "/silent")
        lock.acquire().release()
        link.black_hole()
        assert isinstance(
            in_thread(lambda: lock.acquire(timeout=0.2)).exception(PATIENCE_S), ConnectionLostError
        )
    finally:
        link.close()


class Sentinel(Redis):
    def command(self):
        (self.folder / "conf").write_text(f"sentinel monitor shop 127.0.0.1 {self.arguments[0]} 1\n")
        return [self.program, "conf", "--sentinel", "--bind", "127.0.0.1", "--port", str(self.port)]


@pytest.mark.system
def test_sentinel_for_asyncio(server, started):
    port = started(Sentinel, str(server.port)).port
    with lock_of(redis.asyncio.Sentinel([("127.0.0.1", port)]).master_for("shop")), server.client() as client:
        assert client.exists("zkcoord:/a")  # and without a hash tag
    with pytest.raises(ConfigError):
        lock_of(f"redis://127.0.0.1:{port}").acquire()


@pytest.mark.system
def test_waiter_behind_sentinel_is_notified_under_resp2(server, started):
    url = f"redis+sentinel://127.0.0.1:{started(Sentinel, str(server.port)).port}/shop?protocol=2"
    lock = lock_of(url, "/notified")
    with lock_of(url, "/notified"):
        waiting = in_thread(lock.acquire)
        wait_until(lambda: lock._renewer().waiters.are_notified)
    assert waiting.result(PATIENCE_S).release()


@pytest.fixture(scope="module")
def cluster(started):
    return start_cluster(started)


@pytest.mark.system
@pytest.mark.parametrize("path", ["/plain", "/größe 1 %d/注文"])
@pytest.mark.parametrize("is_cluster", [False, True])
def test_keys_keep_any_characters_and_the_holders_label_its_spaces(server, cluster, is_cluster, path):
    nodes, name = (cluster, f"{{{path}}}") if is_cluster else ([server], path)
    client, label = nodes[0].client(), "1 2  %s"
    with lock_of(client, path, label=label):
        keys = {key.decode() for node in nodes for key in node.client().keys(f"*{path}*")}
        assert {f"zkcoord:{name}", f"zkcoord:token:{name}"} == keys
        with pytest.raises(AcquireTimeoutError, match=label):
            lock_of(client, path, owner="other").acquire(timeout=0)


def until_renewed(grants):
    sent = [grant._lease.lease_began_at for grant in grants]
    wait_until(
        lambda: all(grant._lease.lease_began_at > one for grant, one in zip(grants, sent, strict=True))
    )


@pytest.mark.timing
def test_all_clients_of_a_cluster_exclude_each_other(cluster):
    for node in cluster:
        node.client().execute_command(*"ACL SETUSER few on nopass ~zkcoord:* +@all -@dangerous".split())
    paths = [*(f"/{number}" for number in range(9)), "/a{b}c", "/}{", "/größe"]
    grants = [lock_of(cluster[0].client(), path, lease=6).acquire() for path in paths]
    assert all(node.client().dbsize() for node in cluster)
    for client in (
        f"redis://few:any@127.0.0.1:{cluster[1].port}",
        redis.RedisCluster("127.0.0.1", cluster[2].port, decode_responses=True),
        redis.RedisCluster.from_url(f"redis://127.0.0.1:{cluster[2].port}"),
        redis.asyncio.RedisCluster("127.0.0.1", cluster[2].port),
    ):
        for grant in grants:
            other = lock_of(client, grant.path, owner="other")
            assert [grant.token] == [member.token for member in other.queue()]
            assert other.try_acquire() is None
    waiting = in_thread(other.acquire)
    until_renewed(grants)
    assert all(grant.release() for grant in grants)
    with waiting.result(PATIENCE_S) as following:
        assert following.token > grants[-1].token
    with pytest.raises(ConfigError):
        lock_of(f"redis://127.0.0.1:{cluster[0].port}/1").acquire()


@pytest.mark.system
def test_batch_of_renewals_takes_two_round_trips_for_each_shard(cluster, monkeypatch):
    client, sent = cluster[0].client(), []
    grants = [lock_of(client, f"/batch/{number}", lease=600).acquire() for number in range(30)]
    store, names = grants[0]._renewer.store, {grant._lease.id: grant.path for grant in grants}
    connection = store.connect()
    store.renew_many(connection, names, 600.0)  # connects, and loads the script
    assert grants.pop().release()
    for node in connection._connections.values():
        sent.append(Mock(wraps=node.send_packed_command))
        monkeypatch.setattr(node, "send_packed_command", sent[-1])
    assert {grant._lease.id for grant in grants} == store.renew_many(connection, names, 600.0)
    assert 6 == sum(one.call_count for one in sent)
    store.close(connection)
    assert all(grant.release() for grant in grants)


@pytest.mark.timing
def test_lock_follows_its_slot_to_another_shard(cluster):
    slot = tell(cluster[0], "KEYSLOT", "/moved")
    old, new = cluster[slot // 5462], cluster[slot // 5462 - 1]
    with lock_of(old.client(), "/moved", lease=6) as grant:
        tell(new, "SETSLOT", slot, "IMPORTING", tell(old, "MYID"))
        tell(old, "SETSLOT", slot, "MIGRATING", tell(new, "MYID"))
        until_renewed([grant])
        old.client().migrate("127.0.0.1", new.port, tell(old, "GETKEYSINSLOT", slot, 99), 0, 9000)
        until_renewed([grant])
        for node in (new, *cluster):
            tell(node, "SETSLOT", slot, "NODE", tell(new, "MYID"))
        until_renewed([grant])
        assert new.client().exists("zkcoord:{/moved}")


@pytest.mark.timing
@pytest.mark.skipif(not IS_FULL, reason="part of the long run `stores`")
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_dead_shard_costs_only_its_own_locks(started, how):
    """Also if it is the node of the URL."""
    nodes = start_cluster(started)
    grants = [lock_of(nodes[0].client(), f"/{number}", lease=10).acquire() for number in range(30)]
    others = [grant for grant in grants if tell(nodes[0], "KEYSLOT", grant.path) >= 5462]
    assert 0 < len(others) < len(grants)
    nodes[0].signal(how)
    for _ in range(3):
        until_renewed(others)
    assert all(grant.release() for grant in others)
    nodes[0].kill()
    for grant in grants:
        grant.release()


@pytest.mark.timing
@pytest.mark.skipif(not IS_FULL, reason="part of the long run `stores`")
def test_lock_survives_the_failover_of_its_shard(started):
    nodes, bus = start_cluster(started), free_port()
    master = nodes[tell(nodes[0], "KEYSLOT", "/a") // 5462]
    master.client().config_set("repl-diskless-sync-delay", 0)
    replica = started(Redis, "--cluster-enabled", "yes", "--cluster-port", str(bus))
    for node in nodes:
        tell(node, "MEET", "127.0.0.1", replica.port, bus)
    wait_until(lambda: b"slots_assigned:16384" in tell(replica, "INFO"))
    wait_until(lambda: all(tell(replica, "MYID") in tell(node, "NODES") for node in nodes))
    tell(replica, "REPLICATE", tell(master, "MYID"))
    with lock_of(master.client(), lease=15) as grant:
        wait_until(replica.client().dbsize)
        wait_until(lambda: all(b"slave" in tell(node, "NODES") for node in nodes))
        master.kill()
        tell(replica, "FAILOVER", "TAKEOVER")
        until_renewed([grant])

"""``zkcoord doctor`` on servers: what it asks them, and that it changes nothing."""

import json
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_acl, make_digest_acl, make_digest_acl_credential

from tests.support.faults.proxy import Op
from tests.support.samples.members import many_locks, tree
from tests.support.servers.ensemble import Ensemble
from tests.support.servers.versions import has_hard_quotas, version_of
from tests.support.servers.zookeeper import NoZooKeeperError, ZooKeeperServer, is_real_required
from tests.support.virtual_time.clock import FakeClock
from tests.support.waiting import PATIENCE_S
from zkcoord import ConnectionLostError, Coordinator, ZkCoordError, ZkLock
from zkcoord._stores.zookeeper.monitoring.requests import walk_batches
from zkcoord._stores.zookeeper.monitoring.work_queues import ITEM_DIRECTORIES
from zkcoord.cli.commands.doctor import measure_latency
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.liveness import send_four_letter_word
from zkcoord.server import EmbeddedServer


def by_check(out):
    return {finding["check"]: finding for finding in json.loads(out)}


def test_healthy_lock_on_a_server(zkcoord, coordinator, zk, root):
    with ZkLock(f"{root}/lock", client=coordinator, timeout=10.0):
        before = tree(zk, root)

        code, out, err = zkcoord("doctor", root, "--json")

        assert (exit_codes.OK, "") == (code, err)
        assert before == tree(zk, root)
    found = by_check(out)
    assert {"ok", "note"} == {finding["level"] for finding in found.values()}
    assert found["server"]["text"].startswith("standalone 3.")
    assert "1 of 1 lock directories" in found["acl"]["text"]


@pytest.mark.servers("embedded")
def test_what_is_wrong_with_locks_is_found(zkcoord, zk, root):
    acl = [make_digest_acl("user", "secret", all=True)]
    for name in ("mixed/x-lock-", "mixed/y__lock__", "stranger/x-lock-"):
        zk.create(f"{root}/{name}", b"", ephemeral=True, sequence=True, makepath=True)
    zk.create(f"{root}/stranger/0")
    late = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - 3600))
    data = json.dumps({"v": 1, "host": "web-1\x1b[31m", "pid": 1, "since": late}).encode()
    zk.create(f"{root}/clock/x-lock-", data, ephemeral=True, sequence=True, makepath=True)
    zk.create(f"{root}/closed", acl=acl)

    code, out, err = zkcoord("doctor", root, "--json")
    zk.delete(f"{root}/closed")

    assert exit_codes.FAILED == code
    found = by_check(out)
    assert f"{root}/mixed" == found["mixed queue"]["where"]
    assert "waits for it forever" in found["foreign child"]["text"]
    assert "behind the servers'" in found["clock"]["text"]
    assert "\x1b" not in found["clock"]["where"]
    assert f"left out, not readable with these credentials: {root}/closed (1 in all)\n" == err
    code, out, err = zkcoord("doctor", root, "-o", "plain")
    assert ["LEVEL", "CHECK", "WHERE", "FINDING"] == out.splitlines()[0].split("\t")


@pytest.fixture
def default_words(monkeypatch):
    """Of the four-letter words, a server allows only ``srvr`` by default."""
    monkeypatch.setattr(
        "zkcoord.cli.commands.doctor.send_four_letter_word",
        lambda *words: send_four_letter_word(*words) if words[-1] == b"srvr" else None,
    )


def test_checks_that_need_other_four_letter_words_give_notes(zkcoord, zk, root, default_words):
    zk.ensure_path(root)

    code, out, _ = zkcoord("doctor", root, "--json")

    found = by_check(out)
    assert (exit_codes.OK, {"ok", "note"}) == (code, {one["level"] for one in json.loads(out)})
    assert "allow conf" in found["tick time"]["text"]
    assert "allow dump" in found["session size"]["text"]


@pytest.mark.servers("embedded")
def test_sessions_are_checked_without_dump_if_the_walk_sees_all(zkcoord, default_words):
    with EmbeddedServer() as server, Coordinator(server.hosts) as coordinator:
        coordinator.connect(PATIENCE_S)
        coordinator.client.create("/app")
        whole, chrooted = (zkcoord("doctor", at=server.hosts + chroot)[1] for chroot in ("", "/app"))
        coordinator.client.create(f"/app/{min(ITEM_DIRECTORIES)}")
        with_items = zkcoord("doctor", at=server.hosts)[1]

    assert [False, True, True] == ["session size" in out for out in (whole, chrooted, with_items)]


def test_trial_of_a_write_that_fails_otherwise_gives_a_note(zkcoord, zk, root):
    zk.create(f"{root}/ephemeral", ephemeral=True, makepath=True)
    assert "writes" not in by_check(zkcoord("doctor", root, "--json")[1])

    code, out, _ = zkcoord("doctor", f"{root}/ephemeral", "--json")

    found = by_check(out)["writes"]
    assert (exit_codes.OK, "note") == (code, found["level"])
    assert "NoChildrenForEphemeralsError" in found["text"]


@pytest.mark.servers("embedded")
def test_mistyped_path_is_told(zkcoord, root):
    code, out, err = zkcoord("doctor", f"{root}/typo")

    assert (exit_codes.OK, f"{root}/typo does not exist, so no locks were checked\n") == (code, err)
    assert "server" in out


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_servers_that_do_not_answer(zkcoord, hosts):
    nobody = "127.0.0.1:1"

    code, out, err = zkcoord("doctor", "--timeout", "5", "--json", at=f"{hosts},{nobody}")
    assert exit_codes.FAILED == code
    assert [("ok", hosts), ("fault", nobody)] == [
        (one["level"], one["where"]) for one in json.loads(out) if one["check"] == "server"
    ]

    code, out, err = zkcoord("doctor", "--timeout", "0.5", "--json", at=nobody)
    assert (exit_codes.UNAVAILABLE, 1) == (code, len(json.loads(out)))
    assert 1 == len(err.splitlines())
    assert (exit_codes.USAGE, "") == zkcoord("doctor", at="not a host")[:2]
    assert (exit_codes.USAGE, "") == zkcoord("doctor", "a//b/../")[:2]


@pytest.mark.servers("embedded")
def test_session_that_dies_gives_one_line(zkcoord, coordinator, root, embedded_server):
    with ZkLock(f"{root}/lock", client=coordinator, timeout=10.0):
        with embedded_server.faults.expire(operation="getACL"):
            code, _out, err = zkcoord("doctor", root)

        assert exit_codes.UNAVAILABLE == code
        assert 1 == len(err.splitlines())


@pytest.mark.parametrize(("slow_reads", "expected_s"), [(0, 0.001), (8, 0.001), (30, 0.2)])
def test_server_is_slow_only_if_that_lasts(slow_reads, expected_s):
    clock, slow = FakeClock(0.0), iter([0.2] * slow_reads)

    def read():
        clock.now += next(slow, 0.001)

    assert pytest.approx(expected_s) == measure_latency(read, clock)


@pytest.mark.system
@pytest.mark.servers("embedded")
def test_an_ensemble_with_only_local_sessions_is_a_fault(zkcoord):
    try:
        with Ensemble(tick_time_ms=2000, sync_limit=5, config={"localSessionsEnabled": "true"}) as ensemble:
            code, out, _ = zkcoord("doctor", "--json", at=ensemble.hosts)
    except NoZooKeeperError as error:
        if is_real_required():
            raise
        pytest.skip(str(error))

    found = by_check(out)
    assert (exit_codes.FAILED, "fault") == (code, found["local sessions"]["level"])
    assert "hosts" not in found


def leave_directories(zk, paths, *, was_used=True, data=b""):
    """Create directories, each of which has had a member, as a released lock leaves them."""
    for start in range(0, len(paths), 500):
        transaction = zk.transaction()
        for path in paths[start : start + 500]:
            transaction.create(path, data)
            if was_used:
                transaction.create(f"{path}/member")
                transaction.delete(f"{path}/member")
        assert not any(isinstance(result, Exception) for result in transaction.commit())


@pytest.mark.servers("embedded")
@pytest.mark.parametrize("suffix", ["", "/lock"])
def test_unused_paths_that_pile_up_are_found(zkcoord, zk, root, suffix, monkeypatch):
    zk.ensure_path(f"{root}/shop/orders")
    orders = [f"{root}/shop/orders/{number}" for number in range(1_200)]
    if suffix:
        leave_directories(zk, orders, was_used=False)
    leave_directories(zk, [order + suffix for order in orders])

    code, out, _err = zkcoord("doctor", root, "--json")
    monkeypatch.setattr("zkcoord.cli.commands.doctor_unused._MAX_REMOVED_PER_MINUTE", 1_100)
    above_the_limit = by_check(zkcoord("doctor", root, "--json")[1])["unused paths"]

    found = by_check(out)["unused paths"]
    assert (exit_codes.OK, "note", f"{root}/shop/orders") == (code, found["level"], found["where"])
    assert found["text"].startswith("about 1,200 empty directories")
    assert "167 a second" in found["text"]
    assert "znode.container.maxPerMinute" in found["text"]
    assert "warning" == above_the_limit["level"]


@pytest.mark.servers("embedded")
@pytest.mark.parametrize("options", [{"was_used": False}, {"data": b"a record"}], ids=str)
def test_many_znodes_of_another_use_are_no_unused_paths(zkcoord, zk, root, options):
    zk.ensure_path(root)
    leave_directories(zk, [f"{root}/{number}" for number in range(1_200)], **options)

    assert "unused paths" not in by_check(zkcoord("doctor", root, "--json")[1])


@pytest.mark.servers("embedded")
def test_unused_paths_are_reported_if_the_walk_runs_out_of_time(zkcoord, zk, root, monkeypatch):
    def walk_that_times_out(*arguments, **options):
        yield from walk_batches(*arguments, **options)
        raise ConnectionLostError("no answer in time")

    zk.ensure_path(root)
    leave_directories(zk, [f"{root}/{number}" for number in range(1_200)])
    monkeypatch.setattr("zkcoord.cli.commands.doctor.walk_batches", walk_that_times_out)

    code, out, _err = zkcoord("doctor", root, "--json")

    assert (exit_codes.UNAVAILABLE, root) == (code, by_check(out)["unused paths"]["where"])


@pytest.mark.parametrize(
    ("made", "asked", "expected"),
    [("", "", (1, "fault")), ("/a", "/b/c", (1, "fault")), ("/a", "", (0, "note"))],
)
def test_acl_is_a_fault_only_if_no_lock_below_can_work(zkcoord, zk, root, made, asked, expected):
    zk.ensure_path(f"{root}/closed{made}")
    zk.set_acls(f"{root}/closed", [make_acl("world", "anyone", read=True, delete=True)])

    code, out, _ = zkcoord("doctor", f"{root}/closed{asked}", "--json")

    assert expected == (code, by_check(out)["writes"]["level"])


def test_monitor_that_may_only_read_finds_no_fault(zkcoord, zk, root):
    acl = [make_acl("world", "anyone", read=True), make_digest_acl("app", "secret", all=True)]
    zk.ensure_path(root)
    zk.create(f"{root}/app", acl=acl)

    code, out, _ = zkcoord("doctor", f"{root}/app", "--json")

    assert (0, "note") == (code, by_check(out)["writes"]["level"])


@pytest.mark.system
@pytest.mark.servers("real")
def test_hard_quota_that_is_used_up_is_a_fault(zkcoord):
    with (
        ZooKeeperServer(java_options=("-Dzookeeper.enforceQuota=true",)) as server,
        Coordinator(server.hosts) as coordinator,
    ):
        if not has_hard_quotas(version_of(server.hosts)):
            pytest.skip("this version of ZooKeeper has no hard quotas")
        coordinator.connect(PATIENCE_S)
        zk, quota = coordinator.client, "/zookeeper/quota/app/zookeeper"
        zk.create("/app")
        zk.create(f"{quota}_limits", b"count=-1,bytes=-1=;countHardLimit=3", makepath=True)
        zk.create(f"{quota}_stats", b"count=0,bytes=0")
        before = zk.exists("/app")
        assert (0, before) == (zkcoord("doctor", "/app", at=server.hosts)[0], zk.exists("/app"))
        zk.ensure_path("/app/a/b")
        with pytest.raises(ZkCoordError, match="quota"):
            ZkLock("/app/lock", client=coordinator).acquire(timeout=PATIENCE_S)

        code, out, _ = zkcoord("doctor", "/app", "--json", at=server.hosts)

    assert (1, True) == (code, "setquota" in by_check(out)["writes"]["text"])


def test_acls_of_a_batch_of_locks_are_requested_before_any_answer(zkcoord, zk, root, proxy):
    many_locks(zk, f"{root}/many", 90)

    def release_after_all_requests():
        try:
            return hold.wait() and proxy.wait_for_requests(Op.GET_ACL, 90)
        finally:
            hold.release()

    hold = proxy.hold_reply(Op.GET_ACL)
    with ThreadPoolExecutor(1) as threads:
        were_sent = threads.submit(release_after_all_requests)
        out = zkcoord("doctor", root, at=proxy.hosts)[1]

    assert were_sent.result()
    assert "90 of 90 lock directories" in out


@pytest.mark.servers("embedded")
@pytest.mark.parametrize(
    ("ips", "listed"),
    [
        (["127.0.0.2", "127.0.0.1"], ["127.0.0.1", "127.0.0.2"]),
        (["127.0.0.1", "::1", "127.0.0.2"], ["127.0.0.1", "127.0.0.2", "[::1]"]),
        (["127.0.0.1", "127.0.0.1"], []),
        (["127.0.0.1", "::1"], []),
        (["127.0.0.1", "::1", "fe80::1"], []),
    ],
    ids=str,
)
def test_name_with_several_addresses_gives_a_warning(zkcoord, hosts, monkeypatch, ips, listed):
    def look_up(host, *more):
        is_doctors = sys._getframe(1).f_globals["__name__"] == measure_latency.__module__
        return [one for ip in (ips if is_doctors else ["127.0.0.1"]) for one in real(ip, *more)]

    # Only the check gets all addresses, so that nothing connects to those without a server.
    real, port = socket.getaddrinfo, hosts.rpartition(":")[2]
    monkeypatch.setattr(socket, "getaddrinfo", look_up)

    code, out, _ = zkcoord("doctor", "/missing", "--json", at=f"zk.test:{port}")

    warnings = [one for one in json.loads(out) if one["level"] == "warning" and one["check"] == "hosts"]
    assert (exit_codes.OK, [f"zk.test:{port}"] * bool(listed)) == (code, [one["where"] for one in warnings])
    assert all(f"({', '.join(f'{ip}:{port}' for ip in listed)})" in one["text"] for one in warnings)


APP = make_digest_acl("app", "secret", all=True)


def acl_levels(zkcoord, at, path, acl, *options):
    """Return the levels of the check ``acl`` for a held lock with this ACL."""
    with (
        Coordinator(at, auth=[("digest", "app:secret")], acl=acl) as app,
        ZkLock(path, client=app, timeout=PATIENCE_S),
    ):
        code, out, _ = zkcoord("doctor", path, "--json", *options, at=at)
        app.client.set_acls(path, OPEN_ACL_UNSAFE)
    assert exit_codes.OK == code
    return [one["level"] for one in json.loads(out) if one["check"] == "acl"]


@pytest.mark.servers("embedded", "real")
@pytest.mark.parametrize(
    ("also", "options", "expected"),
    [
        ([], [], []),
        ([], ["--auth", "digest:app:secret"], ["note", "ok"]),
        ([], ["--auth", "digest:app:wrong"], []),
        ([make_acl("world", "anyone", read=True)], [], ["note", "ok"]),
        ([make_acl("world", "anyone", admin=True)], [], []),
        ([make_acl("ip", "127.0.0.0/8", read=True)], [], ["note", "ok"]),
    ],
)
def test_server_that_checks_acls_gives_no_warning(zkcoord, hosts, root, also, options, expected):
    assert expected == acl_levels(zkcoord, hosts, root, [APP, *also], *options)


@pytest.mark.servers("embedded")
def test_a_note_says_what_an_acl_or_its_lack_has_left_unchecked(zkcoord, zk, root):
    def unchecked(path):
        code, out, _ = zkcoord("doctor", path, "--json")
        assert exit_codes.OK == code
        notes = (one for one in json.loads(out) if one["level"] == "note" and "not checked" in one["text"])
        return [one["check"] for one in notes if one["check"] in ("acl", "locks")]

    zk.ensure_path(root)
    assert ["acl"] == unchecked(root)
    zk.create(f"{root}/closed", acl=[APP])
    found = unchecked(root), unchecked(f"{root}/closed")
    zk.delete(f"{root}/closed")

    assert ([], ["locks"]) == found


@pytest.mark.system
@pytest.mark.servers("real")
def test_server_that_skips_acls_gives_a_warning(zkcoord):
    may_create = make_acl("world", "anyone", create=True)
    with ZooKeeperServer(java_options=("-Dzookeeper.skipACL=yes",)) as server:
        assert ["warning"] == acl_levels(zkcoord, server.hosts, "/a", [APP])
        assert ["warning", "note"] == acl_levels(zkcoord, server.hosts, "/b", [APP, may_create])
        assert ["note"] == acl_levels(zkcoord, server.hosts, "/c", [APP], "--auth", "digest:ops:other")


@pytest.mark.system
@pytest.mark.servers("real")
def test_superuser_gets_no_warning(zkcoord, tmp_path):
    (file := tmp_path / "auth").write_text("digest:root:other")
    file.chmod(0o600)
    option = (
        f"-Dzookeeper.DigestAuthenticationProvider.superDigest={make_digest_acl_credential('root', 'other')}"
    )
    with ZooKeeperServer(java_options=(option,)) as server:
        assert ["note"] == acl_levels(zkcoord, server.hosts, "/a", [APP], "--auth", "digest:root:other")
        assert ["note"] == acl_levels(zkcoord, server.hosts, "/b", [APP], "--auth-file", str(file))

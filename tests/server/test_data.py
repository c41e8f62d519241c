"""`EmbeddedServer(data=…)`: what a restart finds, and that no client hears of anything before it is on disk."""

import errno
import fcntl
import gzip
import os
import select
import shutil
import socket
import subprocess
import threading
import zlib
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.support.checks.stored import compact_here
from tests.support.servers.zk_raw import ClosedError, RawClient, create, digest_auth, path_watch, stat_of
from tests.support.waiting import wait_until
from zkcoord import ConfigError
from zkcoord.server import EmbeddedServer, journal
from zkcoord.server import records as r
from zkcoord.server.acl import OPEN_ACL, has_permission
from zkcoord.server.codes import Code, Op, Perm
from zkcoord.server.data_folder import load, write_snapshot
from zkcoord.server.state import ServerState, decode_snapshot, encode_snapshot
from zkcoord.server.transactions import CreateNode, Transaction
from zkcoord.server.tree import DataTree
from zkcoord.server.wire import encode, frame

NEW_SESSION = 0
# `python -m tests.tools.full backups` makes more.
BACKUPS = int(os.environ.get("ZKCOORD_BACKUPS") or 12)


def test_a_later_server_goes_on_with_znodes_sessions_and_numbers(tmp_path: Path) -> None:
    with EmbeddedServer(data=tmp_path) as server:
        client = RawClient(server.hosts)
        client.call(Op.CREATE, create("/e", b"mine", 1))
        client.call(Op.CREATE, create("/queue"))
        client.call(Op.CREATE, create("/queue/n-", b"", 2))
        client.call(Op.DELETE, r.PathVersionRequest("/queue/n-0000000000", -1))
        seen = client.call(
            Op.CREATE, create("/e")
        ).zxid  # refused, and still a number that the client has seen
    client.close()

    with EmbeddedServer(data=tmp_path) as server:
        again = RawClient(server.hosts, client.response.session_id, client.response.password, last_zxid=seen)
        assert client.response.session_id == again.response.session_id
        assert b"mine" == again.call(Op.GET_DATA, path_watch("/e")).record.data
        made = again.call(Op.CREATE, create("/queue/n-", b"", 2))
        assert "/queue/n-0000000001" == made.record.path
        assert seen + 1 == made.zxid
        with RawClient(server.hosts) as other:
            assert other.response.session_id > client.response.session_id
        again.close()


def test_nodes_of_a_session_that_a_backup_lacks_go(tmp_path: Path) -> None:
    """A real server writes snapshots while sessions come, and its log may be copied before that."""
    state = ServerState(DataTree(last_zxid=1))
    state.tree.apply(Transaction(1, 7, 0, CreateNode("/e", b"", OPEN_ACL, 7, 1, Op.CREATE)))
    (tmp_path / "version-2").mkdir()
    write_snapshot(tmp_path / "version-2", state)
    (tmp_path / "version-2" / "log.2").touch()
    with EmbeddedServer(data=tmp_path, tick_time=0.05) as server, RawClient(server.hosts) as client:
        wait_until(lambda: Code.NO_NODE == client.call(Op.EXISTS, path_watch("/e")).error)


def test_one_server_names_no_ensemble_though_its_data_come_from_one(tmp_path: Path) -> None:
    state = ServerState(DataTree(last_zxid=1))
    config = state.tree.find("/zookeeper/config")
    assert config is not None
    config.data = b"server.1=zk1:2888:3888:participant\nserver.2=zk2:2888:3888:participant\nversion=0"
    (tmp_path / "version-2").mkdir()
    write_snapshot(tmp_path / "version-2", state)
    (tmp_path / "version-2" / "log.2").touch()
    with EmbeddedServer(data=tmp_path) as server, RawClient(server.hosts) as client:
        assert b"" == client.call(Op.GET_DATA, path_watch("/zookeeper/config")).record.data


def test_the_log_gives_a_node_the_acl_that_a_snapshot_lacks() -> None:
    """A real server writes down all ACLs first, and then znodes, with those that have come meanwhile."""
    acl = (r.ACL(31, r.Id("digest", "one:x")),)
    creation = Transaction(1, 0, 0, CreateNode("/a", b"", acl, 0, 1, Op.CREATE))
    state = ServerState(DataTree())
    state.replay(creation)
    snapshot = encode_snapshot(state)
    snapshot[24:32] = (9).to_bytes(8)  # the ACL's number, of which the node knows nothing
    end = len(snapshot) - 13
    snapshot[end : end + 8] = zlib.adler32(snapshot[:end]).to_bytes(8)

    found = decode_snapshot(bytes(snapshot), 0)
    node = found.tree.find("/a")
    assert node is not None
    assert not has_permission(node.acl, Perm.READ, [r.Id("digest", "one:x")])
    found.replay(creation)
    assert acl == node.acl


def test_users_beyond_ascii_keep_their_access(tmp_path: Path) -> None:
    credentials = digest_auth("\U0001f600:password")
    for op in (Op.CREATE, Op.SET_DATA):
        with EmbeddedServer(data=tmp_path) as server, RawClient(server.hosts) as client:
            client.call(Op.AUTH, credentials, xid=-4)
            mine = create("/a", acl=(r.ACL(31, r.Id("auth", "")),))
            body = mine if op == Op.CREATE else r.SetDataRequest("/a", b"x", -1)
            assert Code.OK == client.call(op, body).error


@pytest.mark.parametrize(
    "folders", [(None, None), ("a", "b"), (None, "a")], ids=["memory", "deleted", "first"]
)
def test_a_later_server_without_the_data_has_larger_numbers_and_ends_old_sessions(
    tmp_path: Path, folders: tuple[str | None, str | None]
) -> None:
    before, after = (None if name is None else tmp_path / name for name in folders)
    with EmbeddedServer(data=before) as server, RawClient(server.hosts) as client:
        client.call(Op.CREATE, create("/a"))
        token = stat_of(client, "/a").czxid
    with EmbeddedServer(data=after) as server:
        again = RawClient(server.hosts, client.response.session_id, client.response.password, last_zxid=token)
        assert NEW_SESSION == again.response.session_id  # not refused, but told that the session is gone
        again.close()
        with RawClient(server.hosts, last_zxid=token) as client:
            client.call(Op.CREATE, create("/a"))
            assert stat_of(client, "/a").czxid > token


def test_the_answer_comes_after_the_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    early: list[bool] = []
    real = journal.sync_file

    def sync_file(fd: int) -> None:
        early.append(bool(select.select(sockets, [], [], 0)[0]))
        real(fd)

    with (
        EmbeddedServer(data=tmp_path) as server,
        RawClient(server.hosts) as writer,
        RawClient(server.hosts) as reader,
    ):
        assert Code.NO_NODE == reader.call(Op.EXISTS, path_watch("/a", True)).error
        sockets = [writer.sock, reader.sock]
        monkeypatch.setattr(journal, "sync_file", sync_file)
        assert Code.OK == writer.call(Op.CREATE, create("/a")).error
        assert "/a" == reader.receive_event().path

    assert [False] == early


def test_writes_that_wait_together_share_a_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    syncs: list[int] = []
    is_first, go_on = threading.Event(), threading.Event()
    real = journal.sync_file

    def sync_file(fd: int) -> None:
        syncs.append(fd)
        is_first.set()
        go_on.wait(20)
        real(fd)

    with EmbeddedServer(data=tmp_path) as server:
        clients = [RawClient(server.hosts) for _ in range(64)]
        monkeypatch.setattr(journal, "sync_file", sync_file)
        clients[0].send(Op.CREATE, create("/n0"))
        assert is_first.wait(20)
        for number, client in enumerate(clients[1:], 1):
            client.send(Op.CREATE, create(f"/n{number}"))
        go_on.set()
        assert {Code.OK} == {client.receive(Op.CREATE).error for client in clients}
        assert 2 == len(syncs)
        for client in clients:
            client.close()


def test_clients_that_come_together_share_a_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last of 100 cron jobs waited for 100 syncs, which take seconds on a slow disk."""
    syncs: list[int] = []
    is_first, go_on = threading.Event(), threading.Event()

    def sync_file(fd: int) -> None:
        syncs.append(fd)
        is_first.set()
        go_on.wait(20)

    monkeypatch.setattr(journal, "sync_file", sync_file)
    with EmbeddedServer(data=tmp_path) as server:
        connect = frame(bytes(encode(r.ConnectRequest(0, 0, 10_000, 0, bytes(16)))))
        sockets = [socket.create_connection(("127.0.0.1", server.port), 20)]
        sockets[0].sendall(connect)
        assert is_first.wait(20)
        for _ in range(50):
            sockets.append(socket.create_connection(("127.0.0.1", server.port), 20))
            sockets[-1].sendall(connect)
        go_on.set()
        for sock in sockets:
            assert sock.recv(100)
            sock.close()
    assert 2 == len(syncs)


def test_a_failed_sync_ends_the_server_and_nobody_hears_of_the_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(fd: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with EmbeddedServer(data=tmp_path) as server, RawClient(server.hosts) as client:
        monkeypatch.setattr(journal, "sync_file", fail)
        with pytest.raises(ClosedError):
            client.call(Op.CREATE, create("/a"))
        assert not server.is_running
        assert f"cannot write to {tmp_path}" in str(server.failure)
        monkeypatch.undo()
        assert server.start().is_running
    assert "the server has ended: cannot write to" in caplog.text


@pytest.mark.parametrize("is_replaced", [False, True])
def test_nothing_is_acknowledged_that_no_restart_would_find(tmp_path: Path, is_replaced: bool) -> None:
    folder = tmp_path / "version-2"
    with EmbeddedServer(data=tmp_path) as server, RawClient(server.hosts) as client:
        folder.rename(tmp_path / "old")
        if is_replaced:  # by a backup, while the server runs
            shutil.copytree(tmp_path / "old", folder)
        with pytest.raises(ClosedError):
            client.call(Op.CREATE, create("/a"))
        assert "the log was moved or deleted" in str(server.failure)


def test_a_client_that_knows_newer_data_is_refused_and_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Once, although it tries again and again."""
    with EmbeddedServer(data=tmp_path) as server:
        for _ in range(3):
            with pytest.raises(ClosedError):
                RawClient(server.hosts, last_zxid=1 << 62)
    text = "a client on 127.0.0.1 has seen newer data than this server has: restart it"
    assert 1 == caplog.text.count(text)


def test_files_that_a_real_server_keeps_elsewhere_are_missed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with EmbeddedServer(data=tmp_path):
        assert "" == caplog.text
    next(tmp_path.glob("version-2/log.*")).unlink()
    with pytest.raises(ConfigError, match="no logs: add those of ZooKeeper's dataLogDir") as refusal:
        EmbeddedServer(data=tmp_path).start()
    (tmp_path / "version-2" / str(refusal.value).partition("empty file ")[2].split()[0]).touch()
    with EmbeddedServer(data=tmp_path) as server, RawClient(server.hosts) as client:
        assert Code.OK == client.call(Op.CREATE, create("/a")).error
    next(tmp_path.glob("version-2/snapshot.*")).unlink()
    with pytest.raises(ConfigError, match="no snapshot: add those of ZooKeeper's dataDir"):
        EmbeddedServer(data=tmp_path).start()


def test_a_first_start_that_was_killed_costs_nothing_later(tmp_path: Path) -> None:
    (tmp_path / "version-2").mkdir()
    (tmp_path / "version-2" / "snapshot.0.1234~").write_bytes(b"ZKSN")  # it was being written
    with EmbeddedServer(data=tmp_path) as server, RawClient(server.hosts) as client:
        assert Code.OK == client.call(Op.CREATE, create("/a")).error
    with EmbeddedServer(data=tmp_path) as server, RawClient(server.hosts) as client:
        assert Code.OK == client.call(Op.EXISTS, path_watch("/a")).error


@pytest.mark.parametrize("step", ["write_snapshot", "purge", "_write"])
def test_a_first_start_that_fails_costs_nothing_later(tmp_path, monkeypatch, step):
    with monkeypatch.context() as patch:
        patch.setattr(journal, step, Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        with pytest.raises(ConfigError, match="space"):
            EmbeddedServer(data=tmp_path).start()
    with EmbeddedServer(data=tmp_path) as server, RawClient(server.hosts) as client:
        assert Code.OK == client.call(Op.CREATE, create("/a")).error
    with EmbeddedServer(data=tmp_path) as server, RawClient(server.hosts) as client:
        assert Code.OK == client.call(Op.EXISTS, path_watch("/a")).error


def test_a_packed_snapshot_that_is_damaged_is_passed_over(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with EmbeddedServer(data=tmp_path):
        pass
    packed = gzip.compress(next(tmp_path.glob("version-2/snapshot.*")).read_bytes())
    (tmp_path / "version-2" / f"snapshot.{1 << 62:x}.gz").write_bytes(packed[:10] + b"\xff" * 9 + packed[19:])
    with EmbeddedServer(data=tmp_path):
        assert "using an older snapshot" in caplog.text


@pytest.mark.parametrize("has_logs", [True, False])
def test_a_damaged_snapshot_is_passed_over_only_if_the_logs_have_its_data(tmp_path, has_logs):
    folder = tmp_path / "version-2"
    with EmbeddedServer(data=tmp_path) as server, RawClient(server.hosts) as client:
        client.call(Op.CREATE, create("/a"))
    zxid = load(folder).state.tree.last_zxid
    (damaged := folder / f"snapshot.{zxid:x}").write_bytes(b"ZKSN")
    if has_logs:
        with EmbeddedServer(data=tmp_path) as server, RawClient(server.hosts) as client:
            assert Code.OK == client.call(Op.EXISTS, path_watch("/a")).error
        return
    for log in folder.glob("log.*"):
        log.unlink()
    (folder / f"log.{zxid + 1:x}").touch()
    with pytest.raises(ConfigError, match=f"{damaged.name} is damaged, and the logs lack its data"):
        EmbeddedServer(data=tmp_path).start()
    damaged.unlink()
    with EmbeddedServer(data=tmp_path):
        pass


def test_a_folder_has_one_server(tmp_path: Path) -> None:
    with EmbeddedServer(data=tmp_path) as server:
        with pytest.raises(ConfigError, match=f"process {os.getpid()} already serves the data in {tmp_path}"):
            EmbeddedServer(data=tmp_path).start()
        server.stop()
        with EmbeddedServer(data=tmp_path):
            pass


def test_a_disk_without_locks_is_not_called_busy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(fd: int, operation: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "flock", fail)
    with pytest.raises(ConfigError, match=r"cannot lock .*: No locks available"):
        EmbeddedServer(data=tmp_path).start()


def test_a_port_that_is_taken_while_the_data_are_read_leaves_nothing_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    really_load = journal.Journal.load

    def load_and_lose_the_port(self: journal.Journal, zxid: int) -> ServerState:
        other.listen()
        return really_load(self, zxid)

    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind(("127.0.0.1", 0))
        monkeypatch.setattr(journal.Journal, "load", load_and_lose_the_port)
        server = EmbeddedServer(other.getsockname()[1], data=tmp_path)
        with pytest.raises(OSError, match="in use"):
            server.start()
        assert not server.is_running
        server.stop()
    monkeypatch.undo()
    with EmbeddedServer(data=tmp_path):
        pass


def test_a_relative_folder_stays_where_it_was(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    server = EmbeddedServer(data="data")
    monkeypatch.chdir(tmp_path.parent)
    with server:
        assert (tmp_path / "data" / "version-2").is_dir()


def test_files_of_another_user_are_not_called_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with EmbeddedServer(data=tmp_path):
        pass

    def refuse(path: Path) -> bytes:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))

    monkeypatch.setattr(Path, "read_bytes", refuse)
    with pytest.raises(ConfigError, match="Permission denied"):
        EmbeddedServer(data=tmp_path).start()


def test_the_snapshots_own_folder_is_refused(tmp_path: Path) -> None:
    with EmbeddedServer(data=tmp_path):
        pass
    with pytest.raises(ConfigError, match="use its parent directory"):
        EmbeddedServer(data=tmp_path / "version-2").start()


@pytest.mark.system
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_hold_the_folder(tmp_path: Path) -> None:
    ours, childs = socket.socketpair()
    with EmbeddedServer(data=tmp_path):
        child = os.fork()
        if child == 0:
            ours.close()
            childs.send(b"!")
            childs.recv(1)  # until the parent has closed its end
            os._exit(0)
        childs.close()
        assert b"!" == ours.recv(1)
    with EmbeddedServer(data=tmp_path):  # although the child still lives
        pass
    ours.close()
    os.waitpid(child, 0)


@pytest.mark.system
def test_a_copy_that_is_made_while_it_runs_is_a_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "SNAPSHOT_EVERY", 400)
    monkeypatch.setattr(journal, "compact", compact_here)
    monkeypatch.setattr(journal, "RESERVE_BYTES", 4096)
    monkeypatch.setattr(journal, "STEP_BYTES", 65536)
    data, copy = tmp_path / "data", tmp_path / "copy"
    acknowledged = 0
    is_over = threading.Event()

    def write() -> None:
        nonlocal acknowledged
        while not is_over.is_set():
            for number in range(20):
                client.send(Op.CREATE, create(f"/n/{acknowledged + number}", bytes(60)))
            assert {Code.OK} == {client.receive(Op.CREATE).error for _ in range(20)}
            acknowledged += 20

    with EmbeddedServer(data=data, max_frame_bytes=65536) as server, RawClient(server.hosts) as client:
        client.call(Op.CREATE, create("/n"))
        writer = threading.Thread(target=write)
        writer.start()
        try:
            for _ in range(BACKUPS):
                before = acknowledged
                subprocess.run(["cp", "-r", data, copy], capture_output=True)  # 1 when a file has just gone
                found = load(copy / "version-2").state.tree.find("/n")
                assert found is not None
                assert found.child_count() >= before
                shutil.rmtree(copy)
        finally:
            is_over.set()
            writer.join()


def test_ttl_nodes_have_to_be_asked_for(tmp_path: Path) -> None:
    request = r.CreateTTLRequest("/a", b"", create("/a").acl, 5, 1000)
    for arguments, error in (({}, Code.UNIMPLEMENTED), ({"has_ttl_nodes": True}, Code.OK)):
        with EmbeddedServer(data=tmp_path, **arguments) as server, RawClient(server.hosts) as client:
            assert error == client.call(Op.CREATE_TTL, request).error

"""The journal on a disk that fails: power cuts, torn tails, damage, a full disk, a sync that fails."""

import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
from kazoo.security import CREATOR_ALL_ACL

from tests.support.checks.stored import Ended, compact_here
from tests.support.faults.power import Disk, PowerCutError
from tests.support.samples.seeds import SEED
from tests.support.servers.zk_raw import RawClient, create, multi
from zkcoord import ConfigError, Coordinator, znodes
from zkcoord.server import EmbeddedServer, data_folder, journal
from zkcoord.server import records as r
from zkcoord.server.acl import OPEN_ACL
from zkcoord.server.codes import Code, Op
from zkcoord.server.journal import Journal
from zkcoord.server.state import ServerState
from zkcoord.server.transactions import CreateNode, DeleteNode, Transaction
from zkcoord.server.txn_log import FILE_HEADER, LogReader, encode_file_header

# `python -m tests.tools.full power-cuts` plays 1,000. A folder is used for so many, then the next begins.
POWER_CUTS = int(os.environ.get("ZKCOORD_POWER_CUTS") or 40)
CUTS_OF_A_FOLDER = 10
FRAME_BYTES = 4096


@pytest.fixture(autouse=True)
def _small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "RESERVE_BYTES", 8192)
    monkeypatch.setattr(journal, "STEP_BYTES", 32768)
    monkeypatch.setattr(journal, "MIN_BYTES_FOR_DELETES", 1024)


class Kept:
    """A journal with the state that it belongs to, as an engine has them."""

    def __init__(self, root: Path) -> None:
        self.journal = Journal(root, FRAME_BYTES)
        try:
            self.state: ServerState = self.journal.load()
        except BaseException:
            self.journal.close()
            raise

    def create(self, data: bytes = b"") -> int:
        """Create the node that is named after its number, without a sync."""
        zxid = self.state.tree.last_zxid + 1
        change = CreateNode(f"/n{zxid}", data, OPEN_ACL, 0, zxid, Op.CREATE)
        self._commit(Transaction(zxid, 1, 0, change))
        return zxid

    def delete(self, number: int) -> None:
        self._commit(Transaction(self.state.tree.last_zxid + 1, 1, 0, DeleteNode(f"/n{number}")))

    def numbers(self) -> set[int]:
        assert self.state.tree.root.children is not None
        return {int(name[1:]) for name in self.state.tree.root.children if name != "zookeeper"}

    def _commit(self, transaction: Transaction) -> None:
        assert self.journal.has_space(transaction.change)
        self.journal.append(transaction)
        self.state.tree.apply(transaction)


def reopened(root: Path) -> set[int]:
    kept = Kept(root)
    kept.journal.close()
    return kept.numbers()


@pytest.fixture
def log_of(tmp_path: Path) -> Callable[..., Path]:
    """``log_of(batches)``: a folder with a log of so many batches of three creates; returns the log."""

    def make(batches: int, data: bytes = b"x" * 100) -> Path:
        kept = Kept(tmp_path)
        for _ in range(batches):
            for _ in range(3):
                kept.create(data)
            kept.journal.sync()
        kept.journal.close()
        (path,) = (tmp_path / "version-2").glob("log.*")
        return path

    return make


def position(path: Path, number: int) -> int:
    """Where the path of a node stands in the log."""
    return path.read_bytes().index(f"/n{number}".encode() + b"\0")


@pytest.mark.slow
def test_power_cuts_undo_nothing_that_was_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(SEED)
    synced = 0
    for number in range(POWER_CUTS):
        if number % CUTS_OF_A_FOLDER == 0:
            root, synced = tmp_path / str(number), 0
        disk = Disk(random, syncs=12)
        monkeypatch.setattr(data_folder, "os", disk)
        monkeypatch.setattr(journal, "os", disk)
        kept = None
        try:
            kept = Kept(root)
            assert kept.state.tree.last_zxid >= synced, f"cut {number}"
            assert kept.numbers() == set(range(1, kept.state.tree.last_zxid + 1)), f"cut {number}"
            while True:
                for _ in range(random.choice([1, 1, 3, 20])):
                    kept.create(random.randbytes(random.choice([0, 10, 700, 3000])))
                kept.journal.sync()
                synced = kept.state.tree.last_zxid
        except PowerCutError:
            pass
        finally:
            if kept is not None:
                kept.journal.close()
        disk.restore()


def test_torn_tail_is_cut_and_told(log_of: Callable[..., Path], caplog: pytest.LogCaptureFixture) -> None:
    path = log_of(4)
    content = bytearray(path.read_bytes())
    content[position(path, 11)] ^= 1  # the second of the last batch
    path.write_bytes(content)

    assert set(range(1, 11)) == reopened(path.parents[1])
    assert f"{path}: removed" in caplog.text
    caplog.clear()
    assert set(range(1, 11)) == reopened(path.parents[1])
    assert "" == caplog.text


@pytest.mark.parametrize("number", [1, 5, 9])
def test_earlier_damage_stops_the_start(log_of: Callable[..., Path], number: int) -> None:
    path = log_of(4)
    at = position(path, number)
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)

    with pytest.raises(ConfigError, match=f"{path} is damaged at byte .*restore the directory from a backup"):
        reopened(path.parents[1])
    assert content == path.read_bytes()


@pytest.mark.parametrize("is_real_servers", [False, True])
def test_lost_write_is_damage_but_not_in_a_copy_that_was_made_while_it_was_written(
    log_of: Callable[..., Path], tmp_path: Path, is_real_servers: bool
) -> None:
    path = log_of(60)
    content = path.read_bytes()
    page = 8192
    start = max(start for start in entries(content) if start < page - 100)
    gap = content[:start] + bytes(page - start) + content[page:]
    path.write_bytes(gap)
    with pytest.raises(ConfigError, match=f"damaged at byte {start}"):
        reopened(tmp_path)

    copy = tmp_path / "copy"
    shutil.copytree(tmp_path / "version-2", copy / "version-2")
    if is_real_servers:
        (copy / "version-2" / "log.1").write_bytes(encode_file_header(0) + gap[FILE_HEADER.size :])
    kept = reopened(copy)
    assert kept == set(range(1, len(kept) + 1))
    assert len(kept) == entries(content).index(start)


def entries(content: bytes) -> list[int]:
    """Where the entries of a log begin."""
    reader = LogReader(content)
    return [reader.end for _ in reader.transactions()]


@pytest.mark.parametrize("is_real_servers", [False, True])
def test_missing_log_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_real_servers: bool
) -> None:
    monkeypatch.setattr(journal, "SNAPSHOT_EVERY", 5)
    monkeypatch.setattr(journal, "compact", lambda *_: Ended())
    kept = Kept(tmp_path)
    for _ in range(15):
        kept.create()
        kept.journal.sync()
    kept.journal.close()
    assert ["log.1", "log.6", "log.b", "log.10"] == [path.name for path in logs_of(tmp_path)]
    assert set(range(1, 16)) == reopened(tmp_path)

    logs_of(tmp_path)[1].unlink()
    for path in logs_of(tmp_path) if is_real_servers else ():
        path.write_bytes(encode_file_header(0) + path.read_bytes()[FILE_HEADER.size :])
    with pytest.raises(ConfigError, match=r"log\.b is damaged .*0xb comes after 0x5: a log is missing"):
        reopened(tmp_path)


def logs_of(root: Path) -> list[Path]:
    return sorted((root / "version-2").glob("log.*"), key=lambda path: int(path.suffix[1:], 16))


def test_old_snapshots_and_logs_go(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "SNAPSHOT_EVERY", 5)
    monkeypatch.setattr(journal, "compact", compact_here)
    kept = Kept(tmp_path)
    for _ in range(27):
        kept.create()
        kept.journal.sync()
    kept.journal.close()
    assert set(range(1, 28)) == reopened(tmp_path)

    assert ["snapshot.14", "snapshot.19", "snapshot.f"] == sorted(
        path.name for path in (tmp_path / "version-2").glob("snapshot.*")
    )
    assert ["log.10", "log.15", "log.1a"] == [path.name for path in logs_of(tmp_path)]

    newest = tmp_path / "version-2" / "snapshot.19"
    newest.write_bytes(newest.read_bytes()[:-30])
    assert set(range(1, 28)) == reopened(tmp_path)  # from the one before


def test_a_good_snapshot_outlives_any_number_of_damaged_ones(tmp_path: Path) -> None:
    kept = Kept(tmp_path)
    for _ in range(9):
        kept.create()
        kept.journal.sync()
        # As a real server leaves them that finds no room.
        (tmp_path / "version-2" / f"snapshot.{kept.state.tree.last_zxid:x}").write_bytes(b"ZKSN")
    kept.journal.close()
    for _ in range(2):
        assert set(range(1, 10)) == reopened(tmp_path)


@pytest.mark.system
def test_snapshots_are_written_by_another_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "gzip.py").write_text("raise ImportError('not that of Python')")
    monkeypatch.chdir(tmp_path)  # a server may be started anywhere
    monkeypatch.setattr(journal, "SNAPSHOT_EVERY", 5)
    kept = Kept(tmp_path)
    for _ in range(5):
        kept.create()
    kept.journal.sync()
    assert kept.journal._snapshot_process is not None
    assert os.getpgrp() != os.getpgid(kept.journal._snapshot_process.pid)  # Ctrl-C is not for it
    assert 0 == kept.journal._snapshot_process.wait(60)
    kept.journal.close()

    assert (tmp_path / "version-2" / "snapshot.5").exists()
    assert set(range(1, 6)) == reopened(tmp_path)


def test_a_snapshot_that_fails_is_explained(
    log_of: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    """In the server's log, which had a traceback."""
    path = log_of(4)
    monkeypatch.setattr(os, "nice", lambda _: 0)

    def fail(fd: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(data_folder, "sync_file", fail)
    with pytest.raises(SystemExit, match=f"cannot write a snapshot of {path.parent}: .*No space left"):
        data_folder.main(str(path.parent), "13")


@pytest.mark.parametrize("step", ["sync_folder", "compact"])
def test_without_descriptors_for_a_snapshot_the_log_goes_on(
    step: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    kept = Kept(tmp_path)
    monkeypatch.setattr(journal, "SNAPSHOT_EVERY", 5)

    def fail(*_: object) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr(journal, step, fail)
    for _ in range(20):
        kept.create()
        kept.journal.sync()
    kept.journal.close()
    monkeypatch.undo()
    assert 1 == caplog.text.count("cannot write a snapshot")
    assert set(range(1, 21)) == reopened(tmp_path)


def test_any_number_of_deletes_finds_room(tmp_path: Path) -> None:
    kept = Kept(tmp_path)
    made = [kept.create() for _ in range(1200)]
    for number in made:  # more than the room that creates leave
        kept.delete(number)
    kept.journal.close()


def test_full_disk_takes_only_what_gives_room_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    disk = SmallDisk()
    monkeypatch.setattr(journal, "os", disk)
    monkeypatch.setattr(journal, "RESERVE_RETRY_S", 0.0)
    kept = Kept(tmp_path)
    disk.room = 0
    made = 0
    while kept.journal.has_space(CreateNode("/n", b"", OPEN_ACL, 0, 0, Op.CREATE)):
        made = kept.create(bytes(1000))
        kept.journal.sync()
    assert "is full: creates and changes are refused" in caplog.text
    for number in range(1, made):
        kept.delete(number)
        kept.journal.sync()
    kept.journal.close()

    kept = Kept(tmp_path)  # the reserved room is there after a restart, too
    assert {made} == kept.numbers()
    assert not kept.journal.has_space(CreateNode("/n", b"", OPEN_ACL, 0, 0, Op.CREATE))
    kept.delete(made)
    disk.room = 1 << 20
    kept.create()
    kept.journal.sync()
    kept.journal.close()
    assert "has room again" in caplog.text


def test_a_full_disk_is_no_news_while_the_log_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The log said that changes are refused, but they were accepted."""
    disk = SmallDisk()
    monkeypatch.setattr(journal, "os", disk)
    monkeypatch.setattr(journal, "SNAPSHOT_EVERY", 5)
    kept = Kept(tmp_path)
    disk.room = 0
    for _ in range(10):
        kept.create()
        kept.journal.sync()
    kept.journal.close()
    assert "" == caplog.text


def test_a_folder_without_its_lock_file_can_be_served_from_a_full_disk(
    log_of: Callable[..., Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log_of(2)
    (tmp_path / data_folder.LOCK_NAME).unlink()  # as in a backup that leaves it out
    disk = SmallDisk()
    disk.room = 0
    monkeypatch.setattr(data_folder, "os", disk)
    monkeypatch.setattr(journal, "os", disk)
    assert set(range(1, 7)) == reopened(tmp_path)


def test_a_transaction_that_outgrows_the_reserved_room_is_kept(tmp_path: Path) -> None:
    auth, paths = [("digest", f"{'u' * 3000}:example")], [f"/n{number}" for number in range(20)]
    with (
        EmbeddedServer(data=tmp_path, max_frame_bytes=FRAME_BYTES) as server,
        Coordinator(server.hosts, auth=auth, acl=CREATOR_ALL_ACL) as client,
    ):
        assert znodes.transaction(lambda writes: [*map(writes.create, paths)], client=client)
        assert znodes.create("/n20", client=client)
    assert set(range(21)) == reopened(tmp_path)


def test_heartbeats_take_no_room_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SmallDisk()
    monkeypatch.setattr(journal, "os", disk)
    heartbeat = multi((Op.CHECK, r.PathVersionRequest("/a", -1)))
    with (
        EmbeddedServer(data=tmp_path, max_frame_bytes=FRAME_BYTES) as server,
        RawClient(server.hosts) as client,
    ):
        assert Code.OK == client.call(Op.CREATE, create("/a")).error
        disk.room = 0
        while Code.OK == client.call(Op.SET_DATA, r.SetDataRequest("/a", bytes(1000), -1)).error:
            pass
        for _ in range(300):  # more than the reserved room could take
            assert Code.OK == client.call(Op.MULTI, heartbeat).error
        assert Code.OK == client.call(Op.DELETE, r.PathVersionRequest("/a", -1)).error


class SmallDisk:
    """Stands in for ``os``: files grow by ``room`` bytes at most."""

    def __init__(self) -> None:
        self.room = 1 << 20

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def pwrite(self, fd: int, data: Any, at: int) -> int:
        grows = at + len(data) - max(at, os.fstat(fd).st_size)
        if grows > self.room:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.room -= max(0, grows)
        return os.pwrite(fd, data, at)

"""
`Journal`: writes the embedded ZooKeeper server's transactions to disk, and starts a second process for snapshots.

A *transaction* is one write, and its *zxid* is its number in the order of all writes. The *log* is a series of files
with the transactions, each named after its first zxid. A *snapshot* is a file with all data as of some zxid, so that a
start only has to replay the later transactions. The *engine*, which handles requests, appends transactions. The
*transport*, which serves the sockets, syncs them before it sends replies.

All transactions that wait together share one sync, and form a *batch*. The log reserves space in advance by writing
zeros. So a full disk is noticed before a transaction needs the space, and a sync is faster because the file size does
not change.
"""

import errno
import fcntl
import os
import subprocess
import sys
import time
from pathlib import Path

from zkcoord.errors import ConfigError
from zkcoord.server.data_folder import (
    LastLog,
    file_identity,
    load,
    numbered_files,
    open_folder,
    purge,
    sync_file,
    sync_folder,
    write_snapshot,
)
from zkcoord.server.log import as_event, log
from zkcoord.server.state import ServerState
from zkcoord.server.transactions import Change, JournalError, Transaction, needs_space
from zkcoord.server.txn_log import encode_entry, encode_file_header

# Transactions between snapshots. Replaying one takes about 25 µs, so this many add half a second to a start.
SNAPSHOT_EVERY = 25_000
#: A log file of this size also triggers a snapshot.
SNAPSHOT_EVERY_BYTES = 64 * 1024 * 1024
#: Space is reserved in steps of this size plus `Journal._min_available_bytes`.
STEP_BYTES = 4 * 1024 * 1024
# Reserved for about 15,000 deletes and ends of sessions, so that clients can still free space on a full disk.
RESERVE_BYTES = 1024 * 1024
# With less reserved space than this, deletes and ends of sessions are rejected too.
MIN_BYTES_FOR_DELETES = 64 * 1024
#: The errors that mean that the disk is full.
DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
#: Seconds before the next attempt to reserve space on a full disk.
RESERVE_RETRY_S = 1.0
#: Seconds before the next attempt to start a snapshot, after an error.
SNAPSHOT_RETRY_S = 30.0


class Journal:
    """
    The open log of a data folder. Locks the folder until ``close``.

    Args:
        root: the folder; created if missing.
        max_entry_bytes: the approximate size of the longest transaction.

    Call ``load`` next.

    Raises:
        ConfigError: another server uses the folder, or it is not writable.
    """

    def __init__(self, root: Path, max_entry_bytes: int) -> None:
        # The minimum of unused space that a create or change needs.
        self._min_available_bytes = RESERVE_BYTES + max_entry_bytes
        self._step_bytes = STEP_BYTES + self._min_available_bytes  # how many bytes to reserve at a time
        self._buffer = bytearray()  # entries that wait for the next sync
        self._fd = -1  # the open log file; -1 = none
        self._end = 0  # where its last synced entry ends
        self._size = 0  # its size, with the reserved space
        self._batch = 0  # the number of the batch in the buffer
        self._count_since_snapshot = 0  # transactions since the last snapshot
        self._zxid = 0  # the zxid of the last transaction
        self._is_full = False
        self._retry_at = 0.0  # when to try again to reserve space
        self._snapshot_at = 0.0  # no snapshot starts before this time
        self._snapshot_process: subprocess.Popen[bytes] | None = None  # the process for the latest snapshot
        self._folder, self._lock_fd = open_folder(root)  # `_lock_fd` is the descriptor of the lock file
        self._path = self._folder  # `load` sets the log's path

    def load(self, zxid: int = 0) -> ServerState:
        """
        Return the data in the folder, and open the log for the next transaction.

        Args:
            zxid: the zxid after which to begin if the folder is new; otherwise ignored.

        Raises:
            ConfigError: a file is damaged, or there is no space for a log.
        """
        # The function `load` reads the newest snapshot, and replays the later logs. For a new folder, it returns an
        # empty state, and no `last_log`.
        loaded = load(self._folder)
        if not numbered_files(self._folder, "snapshot"):
            loaded.state.tree.last_zxid = zxid
            for _, empty_log in numbered_files(self._folder, "log"):  # left by a first start that was killed
                empty_log.unlink()
            # The function `load` rejects a snapshot without a log.
            (self._folder / f"log.{zxid + 1:x}").touch(0o600)
            write_snapshot(self._folder, loaded.state)  # a real server rejects logs without a snapshot
        # This deletes old snapshots and logs. It keeps the snapshot that was loaded, since newer ones may be damaged.
        purge(self._folder, loaded.snapshot_zxid)
        self._zxid = loaded.state.tree.last_zxid
        self._count_since_snapshot = loaded.replayed
        if loaded.last_log is not None:
            self._continue_log(loaded.last_log)
        elif not self._open_new_log():
            raise ConfigError(
                f"no space for a log in {self._folder}: it needs {(self._step_bytes >> 20) + 1} MB"
            )
        return loaded.state

    # --- for the engine --------------------------------------------------------------------------------------------

    def has_space(self, change: Change) -> bool:
        """
        Return whether there is space for a change, after reserving more if little is left.

        If the disk is full, creates and updates are refused first. Deletes and ends of sessions may use the reserve.
        """
        if self._available_bytes() < self._min_available_bytes and time.monotonic() >= self._retry_at:
            self.sync()
            self._reserve_space()
        was_full, self._is_full = self._is_full, self._available_bytes() < self._min_available_bytes
        if self._is_full and not was_full:
            event = as_event("disk.full", directory=str(self._folder))
            log.error("the disk of %s is full: creates and changes are refused", self._folder, extra=event)
        elif was_full and not self._is_full:
            event = as_event("disk.has_room", directory=str(self._folder))
            log.warning("the disk of %s has room again", self._folder, extra=event)
        # `needs_space` is true for a change that creates a znode, or sets its data or its ACL.
        return self._available_bytes() >= (
            self._min_available_bytes if needs_space(change) else MIN_BYTES_FOR_DELETES
        )

    def append(self, transaction: Transaction) -> None:
        """Buffer the next transaction. Call ``sync`` before any client learns of it."""
        # Each entry stores its batch. After a power failure, that distinguishes an incomplete last write from damage to
        # earlier ones.
        self._buffer += encode_entry(transaction, self._batch, is_first=not self._buffer)
        self._zxid = transaction.zxid
        self._count_since_snapshot += 1

    # --- for the transport -----------------------------------------------------------------------------------------

    def sync(self) -> None:
        """
        Write all buffered transactions to the disk, and start a snapshot if one is due.

        Raises:
            JournalError: they may or may not be on the disk. Do not try again: a later sync could succeed without them.
        """
        if not self._buffer:
            return
        try:
            _write(self._fd, self._buffer, self._end)
            sync_file(self._fd)
            is_log_in_place = os.path.samestat(os.fstat(self._fd), os.stat(self._path))
        except FileNotFoundError:
            is_log_in_place = False
        except OSError as error:
            raise JournalError(f"cannot write to {self._folder}: {error.strerror}") from error
        if not is_log_in_place:
            raise JournalError(f"cannot write to {self._folder}: the log was moved or deleted")
        self._end += len(self._buffer)
        # With the ACL scheme "auth", an entry can outgrow the reserved space. The next zeros must not overwrite it.
        self._size = max(self._size, self._end)
        self._buffer.clear()
        self._batch += 1
        is_due = self._count_since_snapshot >= SNAPSHOT_EVERY or self._end >= SNAPSHOT_EVERY_BYTES
        if is_due and time.monotonic() >= self._snapshot_at:
            try:
                self._start_snapshot()
            except OSError as error:  # for example, too many processes: continue with the old log
                event = as_event("snapshot.delayed", directory=str(self._folder), error=str(error))
                log.error("cannot write a snapshot of %s now: %s", self._folder, error, extra=event)
                self._snapshot_at = time.monotonic() + SNAPSHOT_RETRY_S

    def close(self) -> None:
        """Close the log and unlock the folder. Buffered transactions are discarded."""
        if self._snapshot_process is not None:
            self._snapshot_process.kill()
            self._snapshot_process.wait()
        if self._lock_fd >= 0:
            # Closing the descriptor is not enough: a new child process may still have a copy of it.
            fcntl.flock(self._lock_fd, fcntl.LOCK_UN)
        self.abandon()

    def abandon(self) -> None:
        """Close the descriptors without unlocking the folder, for a forked child."""
        for fd in (self._fd, self._lock_fd):
            if fd >= 0:
                os.close(fd)
        self._fd = -1
        self._lock_fd = -1

    # --- files -----------------------------------------------------------------------------------------------------

    def _available_bytes(self) -> int:
        """Return how many reserved bytes are left after the synced and the buffered entries."""
        return self._size - self._end - len(self._buffer)

    def _open_new_log(self) -> bool:
        """Start a new log file with the next transaction; False if the disk is full."""
        path = self._folder / f"log.{self._zxid + 1:x}"
        did_exist = path.exists()
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        # The header has the file's inode number, which distinguishes the file from a copy of it.
        header = encode_file_header(file_identity(os.fstat(fd)))
        is_ready = False
        try:
            if not self._extend(fd, header + bytes(self._step_bytes), 0):
                return False
            sync_folder(self._folder)
            if self._fd >= 0:
                # Give back the old log's unused space.
                os.ftruncate(self._fd, self._end)
            is_ready = True
        finally:
            # The old log continues, so no later log may exist.
            if not is_ready:
                os.close(fd)
                if did_exist:  # keep the file, since it may be the only log
                    os.truncate(path, 0)
                else:
                    path.unlink()
        if self._fd >= 0:
            os.close(self._fd)
        self._path = path
        self._fd = fd
        self._end = len(header)
        self._size = len(header) + self._step_bytes
        self._batch = 1
        return True

    def _continue_log(self, last_log: LastLog) -> None:
        """Continue the last log file, with the space that it has reserved."""
        self._fd = os.open(last_log.path, os.O_RDWR)
        self._path = last_log.path
        self._size = os.fstat(self._fd).st_size
        self._end = last_log.end
        self._batch = last_log.batch + 1
        # Clients will see these transactions, but after a crash or a failed sync they may only be in the cache. Write
        # them again, since a sync alone might skip them.
        _write(self._fd, os.pread(self._fd, self._end, 0), 0)
        os.fsync(self._fd)

    def _reserve_space(self) -> None:
        """Reserve more space by writing zeros, unless the disk is full."""
        self._extend(self._fd, bytes(self._step_bytes), self._size)
        self._size = os.fstat(self._fd).st_size

    def _extend(self, fd: int, data: bytes, offset: int) -> bool:
        """
        Write data at an offset of a file, and sync it; False if the disk is full, or was in the last second.

        Raises JournalError after any other error.
        """
        if time.monotonic() < self._retry_at:
            return False
        try:
            _write(fd, data, offset)
            os.fsync(fd)
        except OSError as error:
            if error.errno not in DISK_FULL_ERRNOS:
                raise JournalError(f"cannot write to {self._folder}: {error.strerror}") from error
            self._retry_at = time.monotonic() + RESERVE_RETRY_S
            return False
        return True

    def _start_snapshot(self) -> None:
        """
        Start a new log file, and a process that writes a snapshot of everything before it.

        Nothing starts while the previous process runs, or if the disk is full. If the previous process has succeeded,
        first delete the files that are no longer needed.
        """
        if self._snapshot_process is not None:
            code = self._snapshot_process.poll()
            if code is None:
                return
            if code:
                event = as_event("snapshot.failed", directory=str(self._folder), code=code)
                log.error("writing a snapshot of %s failed with code %d", self._folder, code, extra=event)
            else:
                purge(self._folder)
            self._snapshot_process = None
        if not self._open_new_log():
            return
        self._count_since_snapshot = 0
        self._snapshot_process = compact(self._folder, self._zxid + 1)


def compact(folder: Path, zxid: int) -> subprocess.Popen[bytes]:
    """Start a process that writes a snapshot of all transactions before a zxid."""
    # The module's ``main`` loads the data from the folder's files, and writes the snapshot. With -P, Python imports no
    # modules from the working directory.
    command = [sys.executable, "-P", "-m", "zkcoord.server.data_folder", str(folder), str(zxid)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    # Its own process group: Ctrl-C in a terminal must only reach the server, which then ends this process.
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, env=environment, process_group=0)


def _write(fd: int, data: bytes | bytearray, offset: int) -> None:
    """Write all of the data, or raise OSError."""
    unwritten = memoryview(data)
    try:
        while unwritten:
            written = os.pwrite(fd, unwritten, offset)
            unwritten = unwritten[written:]
            offset = offset + written
    finally:
        unwritten.release()

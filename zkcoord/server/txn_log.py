"""
Reads and writes ZooKeeper's transaction log, the file in which a server records each write before it replies.

A *transaction* is one write: a *change* of the data, with a *zxid*, its number in the order of all writes. A *multi* is
a change with several parts. A log file has a header, entries, and zeros that reserve space. An entry has a checksum, a
length, one transaction and an end mark.

After a power failure, any part of the data since the last sync may be on disk. So unreadable bytes are either an
incomplete last write, which no client was told of, or damage to acknowledged transactions. To distinguish the two,
each entry has the number of its *batch*, that is, of the sync that it waits for. A batch is only written after the
previous one was synced. So if there is an entry of a later batch, everything before it was on disk. The number is
stored in the field for the client's request number (xid), which ZooKeeper never reads. That field holds twice the
batch, plus 1 in the batch's first entry.

Source: ZooKeeper 3.8, ``FileTxnLog``, ``SerializeUtils``, ``zookeeper.jute`` (module txn).
"""

import zlib
from collections.abc import Iterator
from struct import Struct
from typing import Any

from zkcoord.server.acl import OPEN_ACL
from zkcoord.server.codes import Code, Op
from zkcoord.server.records import ACL
from zkcoord.server.transactions import (
    CONTAINER_OWNER,
    TTL_OWNER,
    Change,
    CheckNode,
    CreateNode,
    DeleteNode,
    EndSession,
    Failed,
    Multi,
    OpenSession,
    SetNodeACL,
    SetNodeData,
    Transaction,
)
from zkcoord.server.wire import (
    BOOL,
    BUFFER,
    INT,
    LONG,
    TEXT,
    JuteField,
    JuteReader,
    MalformedError,
    nested,
    vector,
)

# Magic, version, and a number that ZooKeeper writes as 0 and never reads; here it identifies the file.
FILE_HEADER = Struct(">4siq")
_MAGIC = b"ZKLG"
_VERSION = 2
_ENTRY_PREFIX = Struct(">qi")  # checksum, length
_TRANSACTION_HEADER = Struct(">qiqqi")  # session, batch, zxid, time, type
_END_MARK = b"B"
# If a file is copied while it grows, the copy can have zeros up to the end of a page, followed by later entries.
_PAGE_BYTES = 4096

_ACL = vector(nested(ACL))


def _write_text(out: bytearray, text: str | None) -> None:
    # Plain UTF-8. ZooKeeper cannot read its own encoding of characters above U+FFFF.
    BUFFER.write(out, None if text is None else text.encode("utf-8", "surrogatepass"))


def _read_acl(reader: JuteReader) -> tuple[ACL, ...]:
    if reader.data.startswith(_OPEN_ACL_BYTES, reader.offset):  # fast path for most nodes
        reader.advance(len(_OPEN_ACL_BYTES))
        return OPEN_ACL
    acl: tuple[ACL, ...] = _ACL.read(reader)
    return acl


def _write_acl(out: bytearray, acl: tuple[ACL, ...]) -> None:
    if acl is OPEN_ACL:
        out += _OPEN_ACL_BYTES
        return
    INT.write(out, len(acl))
    for perms, (scheme, name) in acl:
        INT.write(out, perms)
        _write_text(out, scheme)
        _write_text(out, name)


# The encoded form of the ACL that allows everything, which most nodes have.
_open_acl = bytearray()
_ACL.write(_open_acl, OPEN_ACL)
_OPEN_ACL_BYTES = bytes(_open_acl)
# How to read and write a path, and an ACL. Snapshots use these too. A `JuteField` is the pair of functions that read
# and write one type in Jute, ZooKeeper's binary format.
PATH = JuteField(TEXT.read, _write_text)
ACLS = JuteField(_read_acl, _write_acl)

# The fields that follow a transaction's header, by its type. `_read_change` shows what they mean.
_FIELDS: dict[int, tuple[JuteField, ...]] = {
    Op.CREATE: (PATH, BUFFER, ACLS, BOOL, INT),
    Op.CREATE2: (PATH, BUFFER, ACLS, BOOL, INT),
    Op.CREATE_CONTAINER: (PATH, BUFFER, ACLS, INT),
    Op.CREATE_TTL: (PATH, BUFFER, ACLS, INT, LONG),
    Op.DELETE: (PATH,),
    Op.DELETE_CONTAINER: (PATH,),
    Op.SET_DATA: (PATH, BUFFER, INT),
    Op.RECONFIG: (PATH, BUFFER, INT),
    Op.SET_ACL: (PATH, ACLS, INT),
    Op.CHECK: (PATH, INT),
    Op.CREATE_SESSION: (INT,),
    Op.ERROR: (INT,),
}


# --- writing -----------------------------------------------------------------------------------------------------


def encode_file_header(file_identity: int) -> bytes:
    """
    Return the header of a log file.

    `file_identity` is made from the file's inode number. A copy has the same header but another inode, so a reader can
    tell it from the original.
    """
    return FILE_HEADER.pack(_MAGIC, _VERSION, file_identity)


def encode_entry(transaction: Transaction, batch: int, is_first: bool) -> bytes:
    """
    Return a transaction as an entry of the log.

    `batch` counts the syncs from the start of the file, and `is_first` says whether the entry begins its batch.
    """
    change = transaction.change
    if isinstance(change, CheckNode):
        # A real server cannot load a log with a check outside a multi. `Failed` changes nothing either, and can be
        # loaded.
        change = Failed(Code.OK)
    body = bytearray(_TRANSACTION_HEADER.size)
    type_ = _write_change(body, change)
    _TRANSACTION_HEADER.pack_into(
        body, 0, transaction.session, batch * 2 + is_first, transaction.zxid, transaction.time_ms, type_
    )
    return _ENTRY_PREFIX.pack(zlib.adler32(body), len(body)) + body + _END_MARK


def _write_change(out: bytearray, change: Change) -> int:
    """Append a change to `out`, and return its type: the number of its operation."""
    match change:
        case Multi(changes):
            INT.write(out, len(changes))
            for part in changes:
                body = bytearray()
                INT.write(out, _write_change(body, part))
                BUFFER.write(out, body)
            return Op.MULTI
        case EndSession():
            # No list of ephemeral nodes, as up to ZooKeeper 3.5: the tree has them.
            return Op.CLOSE_SESSION
    type_, values = _change_values(change)
    for field, value in zip(_FIELDS[type_], values, strict=True):
        field.write(out, value)
    return type_


def _change_values(change: Change) -> tuple[int, tuple[Any, ...]]:
    """Return a change's type, and the values for that type's `_FIELDS`. Not for a multi or the end of a session."""
    match change:
        # `owner` is 0 for a persistent node, a session's id for an ephemeral one, `CONTAINER_OWNER` for a container, or
        # the negative `TTL_OWNER` plus the time to live in ms. `cversion` is how many children were ever created
        # under the parent.
        case CreateNode(path, data, acl, owner, cversion, op):
            if owner == CONTAINER_OWNER:
                return Op.CREATE_CONTAINER, (path, data, acl, cversion)
            if TTL_OWNER <= owner < 0:
                return Op.CREATE_TTL, (path, data, acl, cversion, owner - TTL_OWNER)
            return (Op.CREATE2 if op == Op.CREATE2 else Op.CREATE), (path, data, acl, owner != 0, cversion)
        case DeleteNode(path):
            return Op.DELETE, (path,)
        case SetNodeData(path, data, version):
            return Op.SET_DATA, (path, data, version)
        case SetNodeACL(path, acl, version):
            return Op.SET_ACL, (path, acl, version)
        case CheckNode(path):
            # The 0 stands for the version that was checked, which `CheckNode` does not keep.
            return Op.CHECK, (path, 0)
        case OpenSession(timeout_ms):
            return Op.CREATE_SESSION, (timeout_ms,)
        case Failed(code):
            return Op.ERROR, (code,)
    raise AssertionError(change)


# --- reading -----------------------------------------------------------------------------------------------------


def _read_change(type_: int, reader: JuteReader, session: int) -> Change:
    """
    Read a change of this type; raises MalformedError if the type is unknown or the bytes are invalid.

    `session` is the id of the transaction's session, which owns an ephemeral node that the change creates.
    """
    if type_ == Op.MULTI:
        parts: list[Any] = []
        for _ in range(INT.read(reader)):
            part_type = INT.read(reader)
            parts.append(_read_change(part_type, JuteReader(BUFFER.read(reader) or b""), session))
        if any(isinstance(part, Failed) for part in parts):
            # A real server also logs the operations before the one that failed, and does not apply them.
            parts = [part if isinstance(part, Failed) else Failed(Code.OK) for part in parts]
        return Multi(tuple(parts))
    if type_ == Op.CLOSE_SESSION:
        try:
            return EndSession(vector(PATH).read(reader))
        except MalformedError:
            # zkcoord and old ZooKeepers write no list of ephemeral nodes, and new ones can be configured to omit it.
            return EndSession()
    if type_ not in _FIELDS:
        raise MalformedError(f"a transaction of type {type_}")
    values = [field.read(reader) for field in _FIELDS[type_]]
    match type_:
        case Op.CREATE | Op.CREATE2:
            path, data, acl, is_ephemeral, cversion = values
            return CreateNode(path, data, acl, session if is_ephemeral else 0, cversion, type_)
        case Op.CREATE_CONTAINER:
            path, data, acl, cversion = values
            return CreateNode(path, data, acl, CONTAINER_OWNER, cversion, type_)
        case Op.CREATE_TTL:
            path, data, acl, cversion, ttl_ms = values
            return CreateNode(path, data, acl, TTL_OWNER + ttl_ms, cversion, type_)
        case Op.DELETE | Op.DELETE_CONTAINER:
            return DeleteNode(*values)
        case Op.SET_DATA | Op.RECONFIG:
            return SetNodeData(*values)
        case Op.SET_ACL:
            return SetNodeACL(*values)
        case Op.CHECK:
            return CheckNode(values[0])
        case Op.CREATE_SESSION:
            return OpenSession(*values)
        case _:
            return Failed(*values)


class LogReader:
    """
    Reads the content of one log file.

    Attributes:
        file_identity: the number in the file's header; 0 if a real server wrote the file, which has no batches.
        end: the offset of the end of the last entry that ``transactions`` has read.
        batch: the batch of that entry.

    Raises:
        MalformedError: this is not a log, or its header is incomplete.
    """

    def __init__(self, data: bytes) -> None:
        if len(data) < FILE_HEADER.size or data[:4] != _MAGIC:
            raise MalformedError("not a transaction log")
        self.file_identity: int = FILE_HEADER.unpack_from(data)[2]
        self.end: int = FILE_HEADER.size
        self.batch: Any = 0
        self._data = data
        self._last_zxid = 0

    def transactions(self, after: int = 0) -> Iterator[Transaction]:
        """
        Yield the transactions whose zxid is larger than `after`, up to the first unreadable entry.

        Raises MalformedError if an intact entry has unknown content.
        """
        while (body := self._entry_body(self.end)) is not None:
            session, batch_field, zxid, time_ms, type_ = _TRANSACTION_HEADER.unpack_from(body)
            if zxid > after:
                change = _read_change(type_, JuteReader(body, _TRANSACTION_HEADER.size), session)
                yield Transaction(zxid, session, time_ms, change)
            self.end += _ENTRY_PREFIX.size + len(body) + len(_END_MARK)
            self.batch = batch_field >> 1
            self._last_zxid = zxid

    def trailing_bytes(self) -> int:
        """Return the number of bytes after ``end``, without reserved space; 0 if the log is intact."""
        return len(self._data[self.end :].rstrip(b"\0"))

    def is_tail_damaged(self) -> bool:
        """
        Return whether later entries prove that the unreadable bytes at `end` are damage to acknowledged transactions.

        The server calls this at its start, after `transactions` has ended and left `trailing_bytes`. With True it
        refuses to start, unless `is_copied_while_written` explains the bytes. With False they can be an incomplete last
        write, which is safe to drop.

        It searches the remaining bytes for an intact entry with a plausible zxid. In a real server's log, which has no
        batches, any such entry counts as proof. In zkcoord's, the entry must also show that a new batch began after the
        unreadable bytes, since these were then synced.
        """
        offset = self.end + 1
        data_end = self.end + self.trailing_bytes()
        while offset < data_end:
            body = self._entry_body(offset)
            if body is None:
                offset += 1
                continue
            _, batch_field, zxid, _, _ = _TRANSACTION_HEADER.unpack_from(body)
            batch = batch_field >> 1
            is_first = batch_field & 1
            # The data of an incomplete entry may itself look like an entry, but has other numbers. Each entry counts
            # the zxid up by one, and the file has room for fewer entries than this quotient.
            is_plausible = self._last_zxid < zxid <= self._last_zxid + data_end // _ENTRY_PREFIX.size
            # The unreadable bytes belong to the batch of the last intact entry, or to the next batch. If this entry is
            # the first of that next batch, they belong to the earlier one.
            is_later_batch = batch > self.batch + 1 or (batch == self.batch + 1 and is_first)
            if is_plausible and (not self.file_identity or is_later_batch):
                return True
            offset += _ENTRY_PREFIX.size + len(body) + len(_END_MARK)
        return False

    def is_copied_while_written(self) -> bool:
        """
        Return whether zeros follow `end` up to the end of its page, as in a copy that was made while the file grew.

        The copying program has then read that page before the server wrote the next entry, and later pages after that.
        So if the file may be a copy, intact entries behind the zeros prove no damage.
        """
        # Round up to a whole page. If the page ends within the next entry's checksum and length, all of these must be
        # zeros.
        page_end = -(-self.end // _PAGE_BYTES) * _PAGE_BYTES
        return not self._data[self.end : max(page_end, self.end + _ENTRY_PREFIX.size)].strip(b"\0")

    def _entry_body(self, offset: int) -> bytes | None:
        """Return the encoded transaction of the entry at this offset; None if there is no intact entry."""
        data = self._data
        if offset + _ENTRY_PREFIX.size > len(data):
            return None
        checksum, length = _ENTRY_PREFIX.unpack_from(data, offset)
        start = offset + _ENTRY_PREFIX.size
        end = start + length
        if length < _TRANSACTION_HEADER.size or data[end : end + 1] != _END_MARK:
            return None
        body = data[start:end]
        return body if zlib.adler32(body) == checksum else None

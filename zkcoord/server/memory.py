"""Estimates the memory of what clients can make the server keep, in bytes. The sizes of objects are measured."""

from collections.abc import Iterable

from zkcoord.server.records import ACL, Id

#: A znode with its entry in the parent, a watch with its entries in the tables, and an entry of an ACL or a login.
NODE_BYTES = 500
WATCH_BYTES = 400
ID_BYTES = 100

#: The most that one request may make the server build: a reply, or the ACLs of a transaction.
MAX_REQUEST_BYTES = 64 * 1024 * 1024


def text_bytes(text: str) -> int:
    """One character beyond ASCII can make Python use four bytes for each."""
    return len(text) if text.isascii() else 4 * len(text)


def id_bytes(id_: Id) -> int:
    return ID_BYTES + text_bytes(id_.id or "")


def acl_bytes(acl: Iterable[ACL]) -> int:
    return sum(id_bytes(entry.id) for entry in acl)


def watch_bytes(path: str) -> int:
    return WATCH_BYTES + text_bytes(path)

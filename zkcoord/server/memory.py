"""
Estimates how many bytes of memory the embedded ZooKeeper server needs for znodes, watches, ACLs and logins.

The server uses the estimates to limit what clients can make it store. The fixed sizes of the objects were measured.
"""

from collections.abc import Iterable

from zkcoord.server.records import ACL, Id

#: A znode with its entry in the parent, without its name, data and ACL.
NODE_BYTES = 500
#: A watch with its entries in the tables, without its path.
WATCH_BYTES = 400
#: An entry of an ACL, or a login, without its name.
ID_BYTES = 100

#: The maximum size of what one request may make the server build: a reply, or the ACLs of a transaction.
MAX_REQUEST_BYTES = 64 * 1024 * 1024


def text_bytes(text: str) -> int:
    """Estimate the memory of a string. A single non-ASCII character can make Python use four bytes for all."""
    return len(text) if text.isascii() else 4 * len(text)


def id_bytes(id_: Id) -> int:
    """Estimate the memory of the id (scheme and name) in a login or an ACL entry."""
    return ID_BYTES + text_bytes(id_.id or "")


def acl_bytes(acl: Iterable[ACL]) -> int:
    return sum(id_bytes(entry.id) for entry in acl)


def watch_bytes(path: str) -> int:
    return WATCH_BYTES + text_bytes(path)

"""
Access control in the embedded ZooKeeper server: logins, validation of ACLs, and permission checks.

A znode's ACL is a list of entries, each of which gives permission bits to one *id*. An id is a scheme and a name:

- ``world:anyone`` matches every client.
- ``digest:USER:HASH`` matches a client that has logged in with that user and password.
- ``ip:ADDRESS`` or ``ip:ADDRESS/BITS`` matches a client with that IPv4 address, or in that network.
- ``auth`` is never stored. In a request, it stands for all digest ids of the client that sends the request.

A parameter `auth` that holds ids is the list of a connection's ids: its address, and its logins.

Source: ZooKeeper 3.8, ``PrepRequestProcessor.fixupACL``, ``ZooKeeperServer.checkACL``, and the authentication providers
for digest and ip.
"""

import base64
import hashlib
import re
from collections.abc import Iterable, Sequence

from zkcoord.server.codes import Code, OperationError, Perm
from zkcoord.server.records import ACL, ClientInfo, Id

#: The five permission bits together: read, write, create, delete and admin.
ALL_PERMS = 31
ANYONE = Id("world", "anyone")
OPEN_ACL = (ACL(ALL_PERMS, ANYONE),)
READ_ONLY_ACL = (ACL(Perm.READ, ANYONE),)

_NUMBER = re.compile(r"[+-]?[0-9]{1,10}")
_IPV4_BITS = 32

# The maximum total length of the ids that replace the ``auth`` entries of one ACL. Many ids times many entries would
# use up the memory, and a real server could not read the transaction.
MAX_EXPANDED_AUTH_CHARS = 500_000


def digest_id(credentials: str) -> Id:
    """Return the id for ``user:password``, which contains a hash of both."""
    sha = hashlib.sha1(credentials.encode("utf-8", "surrogatepass"), usedforsecurity=False).digest()
    return Id("digest", f"{credentials.split(':', 1)[0]}:{base64.b64encode(sha).decode('ascii')}")


def authenticate(scheme: str | None, auth: bytes | None, address: str) -> Id:
    """
    Return the id that a login request (an auth packet) adds to a connection.

    `auth` is ``user:password`` for the scheme ``digest``. The scheme ``ip`` uses the client's `address` instead.

    Raises:
        OperationError: authentication failed; the connection must be closed.
    """
    if scheme == "digest" and auth is not None:
        return digest_id(auth.decode("utf-8", "replace"))
    if scheme == "ip":
        return Id("ip", address)
    raise OperationError(Code.AUTH_FAILED)


def fix_acl(acl: Iterable[ACL], auth: Sequence[Id]) -> tuple[ACL, ...]:
    """
    Validate a client's ACL, remove duplicate entries, and replace ``auth`` entries by the client's own ids.

    Raises:
        OperationError: invalid ACL.
    """
    fixed: list[ACL] = []
    expanded_chars = 0
    for entry in dict.fromkeys(acl):
        scheme, name = entry.id
        if scheme == "auth":
            expanded = [ACL(entry.perms, id_) for id_ in auth if id_.scheme == "digest"]
            expanded_chars += sum(len(id_.id or "") for _, id_ in expanded)
            if not expanded or expanded_chars > MAX_EXPANDED_AUTH_CHARS:
                raise OperationError(Code.INVALID_ACL)
            fixed += expanded
        elif entry.id == ANYONE or _is_valid_id(scheme, name):
            fixed.append(entry)
        else:
            raise OperationError(Code.INVALID_ACL)
    if not fixed:
        raise OperationError(Code.INVALID_ACL)
    result = tuple(fixed)
    # Most nodes have this ACL. Share one tuple to save memory.
    return OPEN_ACL if result == OPEN_ACL else result


def _is_valid_id(scheme: str | None, name: str | None) -> bool:
    """Return whether the name is well-formed for the scheme ``digest`` or ``ip``; False for any other scheme."""
    if name is None:
        return False
    if scheme == "digest":
        return len(_java_split(name)) == 2  # USER:HASH
    if scheme == "ip":
        address, _, bits = name.partition("/")
        return _parse_ipv4(address) is not None and ("/" not in name or _parse_prefix_bits(bits) is not None)
    return False


def _java_split(text: str) -> list[str]:
    """Split at colons like Java, which drops empty parts at the end."""
    parts = text.split(":")
    while len(parts) > 1 and not parts[-1]:
        parts.pop()
    return parts


def _parse_ipv4(text: str) -> int | None:
    """Return a dotted IPv4 address as a 32-bit number; None if the text is no such address."""
    parts = text.split(".")
    if len(parts) != 4 or not all(_NUMBER.fullmatch(part) for part in parts):
        return None
    numbers = [int(part) for part in parts]
    if not all(0 <= number <= 255 for number in numbers):
        return None
    return int.from_bytes(bytes(numbers), "big")


def _parse_prefix_bits(text: str) -> int | None:
    """Return the prefix length that follows the slash in ``10.0.0.0/8``; None unless it is a number from 0 to 32."""
    if not _NUMBER.fullmatch(text) or not 0 <= int(text) <= _IPV4_BITS:
        return None
    return int(text)


def _ip_matches(client_address: str, expression: str) -> bool:
    """
    Return whether a client's address matches an ACL's ``ADDRESS`` or ``ADDRESS/BITS``; False if either is invalid.
    """
    address, slash, bits_text = expression.partition("/")
    network = _parse_ipv4(address)
    client_number = _parse_ipv4(client_address)
    bits = _parse_prefix_bits(bits_text) if slash else _IPV4_BITS
    if network is None or client_number is None or bits is None:
        return False
    # Compare only the first `bits` bits of both addresses.
    return network >> (_IPV4_BITS - bits) == client_number >> (_IPV4_BITS - bits)


def has_permission(acl: Sequence[ACL], perm: int, auth: Iterable[Id]) -> bool:
    """Return whether an ACL gives any of the bits in `perm` to any of the ids. An empty ACL allows everything."""
    if acl is OPEN_ACL or not acl:
        return True
    for entry in acl:
        if not entry.perms & perm:
            continue
        if entry.id == ANYONE:
            return True
        scheme, name = entry.id
        for client_id in auth:
            if client_id.scheme != scheme:
                continue
            if scheme == "digest" and client_id.id == name:
                return True
            if scheme == "ip" and _ip_matches(client_id.id or "", name or ""):
                return True
    return False


def check_acl(acl: Sequence[ACL], perm: int, auth: Iterable[Id]) -> None:
    """Raise OperationError (no auth) unless `has_permission` is true."""
    if not has_permission(acl, perm, auth):
        raise OperationError(Code.NO_AUTH)


def masked(acl: Iterable[ACL]) -> tuple[ACL, ...]:
    """Return an ACL without password hashes, for clients that may not change it."""
    entries = []
    for entry in acl:
        user, colon, _ = (entry.id.id or "").partition(":")
        if entry.id.scheme == "digest" and colon:
            entries.append(ACL(entry.perms, Id("digest", f"{user}:x")))
        else:
            entries.append(entry)
    return tuple(entries)


def client_infos(auth: Iterable[Id]) -> tuple[ClientInfo, ...]:
    """Return the reply to whoAmI: user names without password hashes."""
    return tuple(
        ClientInfo(id_.scheme, _java_split(id_.id or "")[0] if id_.scheme == "digest" else id_.id)
        for id_ in auth
    )

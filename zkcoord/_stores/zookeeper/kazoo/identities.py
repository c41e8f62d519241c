"""
Estimates the sizes of a client's *identities*: the pairs of scheme and name under which the servers know the client.

The servers replace an ACL entry of the scheme ``auth`` by one entry for each identity. So a create can grow on the
server, and the identities count towards the limit on its size.

The servers are not asked: ZooKeeper 3.6 lacks ``whoAmI``, and closes the connection after an unknown request. That
would fail the requests of other threads, and end the watches of a kazoo client that the program shares with zkcoord. So
a certificate counts even if the server does not ask for it, and a certificate that a proxy adds is not seen.

The names follow ZooKeeper's authentication providers. For a certificate, the name is its subject as Java's
``X500Principal.getName`` writes it (RFC 2253). The functions at the end parse the certificate's DER encoding for that.
In DER, each *element* consists of a tag byte, a length, and the content.
"""

import os
import re
from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress

from kazoo.client import KazooClient

from zkcoord._stores.zookeeper.kazoo import private as kazoo_private

#: The size that is assumed for a name that the client does not know, such as a Kerberos principal. One such name cannot
#: double the size of a request, and zkcoord refuses a transaction only if its identities more than double it. So with
#: one ``auth`` entry for each znode, this guess alone gets no request refused.
_UNKNOWN_BYTES = 28

#: The size of what follows the user in a digest identity: a colon, and a SHA-1 hash in base64.
_HASH_BYTES = 29

#: Credentials of these schemes add no identity to an ACL. A certificate counts with or without an ``x509`` credential.
_SCHEMES_WITHOUT_IDENTITY = ("ensemble", "ip", "x509")

#: The attributes of a subject that have a keyword, by their object identifiers.
_KEYWORDS = {
    "2.5.4.3": "CN",
    "2.5.4.6": "C",
    "2.5.4.7": "L",
    "2.5.4.8": "ST",
    "2.5.4.9": "STREET",
    "2.5.4.10": "O",
    "2.5.4.11": "OU",
    "0.9.2342.19200300.100.1.1": "UID",
    "0.9.2342.19200300.100.1.25": "DC",
}

#: The encodings of DER's strings, by their tags.
_ENCODINGS = {12: "utf-8", 19: "ascii", 20: "latin-1", 22: "ascii", 30: "utf-16-be"}

#: The tag of a certificate's first field, its version, which is optional.
_VERSION_TAG = 0xA0


class Identities:
    """The identities that replace the ACL scheme ``auth`` in the znodes of one client."""

    def __init__(self, client: KazooClient) -> None:
        self._client = client
        self._subject_bytes = _UNKNOWN_BYTES

    def read_certificate(self) -> None:
        """
        Record the size of the subject of the client's certificate. If the file cannot be read, keep the previous size.

        Call this for each new connection, since the file may be replaced or deleted while the connection lasts.
        """
        path = self._client.certfile
        if self._client.use_ssl and path and os.path.isfile(path):  # a pipe would block
            with suppress(OSError, ValueError, IndexError), open(path, "rb") as file:
                self._subject_bytes = len(subject_of(file.read()).encode())

    def sizes(self) -> list[int]:
        """Return the size of each identity in bytes, scheme and name together."""
        client = self._client
        sizes = []
        for scheme, credential in list(client.auth_data):
            if scheme == "digest":
                sizes.append(len(scheme) + len(credential.partition(":")[0].encode()) + _HASH_BYTES)
            elif scheme not in _SCHEMES_WITHOUT_IDENTITY:
                sizes.append(len(scheme) + _UNKNOWN_BYTES)
        if client.use_ssl and client.certfile:
            sizes.append(len("x509") + self._subject_bytes)
        if sasl := kazoo_private.sasl_options(client):
            # With Kerberos (GSSAPI), the name is the principal, which the client does not know.
            user = sasl.get("username") if sasl.get("mechanism") != "GSSAPI" else None
            sizes.append(len("sasl") + (len(str(user).encode()) if user else _UNKNOWN_BYTES))
        return sizes


def subject_of(pem: bytes) -> str:
    """Return the subject of a file's first certificate, as ZooKeeper writes it."""
    # The pattern allows a UTF-8 byte order mark before the first line.
    der = b64decode(re.findall(rb"(?m)^(?:\xef\xbb\xbf)?-----BEGIN [\w ]*CERTIFICATE-----([^-]*)", pem)[0])
    signed_part, *_ = _child_elements(der)
    _serial, _algorithm, _issuer, _validity, subject, *_ = (
        element for element in _child_elements(signed_part) if element[0] != _VERSION_TAG
    )
    names = ["+".join(map(_format_attribute, _child_elements(name))) for name in _child_elements(subject)]
    # RFC 2253 writes the names in the reverse of their order in the certificate.
    return ",".join(reversed(names))


def _format_attribute(element: bytes) -> str:
    """
    Format one attribute of a subject, such as ``CN=alice``, from its DER element.

    The value is written in hexadecimal if the attribute has no keyword, or the value is not of a known string type.
    """
    type_element, value = _child_elements(element)
    identifier = _decode_object_identifier(type_element[_content_slice(type_element)])
    if identifier not in _KEYWORDS or value[0] not in _ENCODINGS:
        return f"{_KEYWORDS.get(identifier, identifier)}=#{value.hex()}"
    text = value[_content_slice(value)].decode(_ENCODINGS[value[0]], "replace")
    # Put a backslash before each special character, and before each leading or trailing space.
    escaped = re.sub(r'[,=+<>#;"\\]|^ +| +$', lambda match: "\\" + "\\".join(match[0]), text)
    return f"{_KEYWORDS[identifier]}={escaped}"


def _decode_object_identifier(identifier: bytes) -> str:
    """
    Decode a DER object identifier to a text such as ``2.5.4.3``.

    Each number is written in base 128, with the high bit set on all its bytes but the last. The first encoded number
    combines two, as ``40 * first + second``.
    """
    numbers = [0]
    for byte in identifier:
        numbers[-1] = numbers[-1] << 7 | byte & 0x7F
        if byte < 0x80:
            numbers.append(0)
    first = min(numbers[0] // 40, 2)
    # The last entry of `numbers` is only the 0 with which a further number would have begun.
    return ".".join(map(str, [first, numbers[0] - 40 * first, *numbers[1:-1]]))


def _child_elements(element: bytes) -> Iterator[bytes]:
    """Yield the elements of a DER sequence or set."""
    remaining = element[_content_slice(element)]
    while remaining:
        end = _content_slice(remaining).stop
        yield remaining[:end]
        remaining = remaining[end:]


def _content_slice(element: bytes) -> slice:
    """
    Return the slice of a DER element that is its content, which follows the tag and the length.

    A length below 0x80 is one byte. Otherwise that byte is 0x80 plus the number of following bytes that contain the
    length.
    """
    if element[1] < 0x80:
        return slice(2, 2 + element[1])
    start = 2 + element[1] - 0x80
    return slice(start, start + int.from_bytes(element[2:start]))

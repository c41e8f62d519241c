"""
Encodes and decodes Jute, ZooKeeper's serialisation format.

A record is a NamedTuple whose annotations say how each item is encoded: `Int`, `Text`, another record, or a tuple of
these. Numbers are big-endian. Buffers, strings and vectors start with their length; -1 means null. Like the real
server, this ignores bytes after a complete record.

A frame is a length (4 bytes) and that many bytes.

Source: ZooKeeper 3.8, ``zookeeper.jute``, ``BinaryInputArchive``.
"""

import re
from collections.abc import Callable
from functools import cache
from struct import Struct
from typing import Annotated, Any, NamedTuple, get_args, get_origin, get_type_hints

_INT = Struct(">i")
#: A UTF-16 surrogate that is encoded as if it were a character, which is invalid in UTF-8.
_SURROGATE = re.compile(rb"\xed[\xa0-\xbf](?:[\x80-\xbf]|\Z)")
_REPLACEMENT = "\ufffd".encode()
#: A character above U+FFFF.
_ASTRAL = re.compile("[\U00010000-\U0010ffff]")

#: The longest frame that a server accepts by default (``jute.maxbuffer``).
DEFAULT_MAX_FRAME_BYTES = 0xFFFFF


class MalformedError(ValueError):
    """The bytes are not a valid record."""


class JuteReader:
    """
    Bytes to decode, and the offset of the next unread byte.

    It checks lengths before anything is copied, so that a wrong length cannot use up the memory.
    """

    __slots__ = ("data", "end", "offset")

    def __init__(self, data: bytes, offset: int = 0) -> None:
        self.data: bytes = data
        self.offset: int = offset
        self.end: int = len(data)

    def advance(self, count: int) -> int:
        """Skip ``count`` bytes and return the offset at which they start; raises MalformedError if they are missing."""
        start = self.offset
        if count < 0 or count > self.end - start:
            raise MalformedError(f"expected {count} bytes, but only {self.end - start} are left")
        self.offset = start + count
        return start


class JuteField(NamedTuple):
    """How one item of a record is read and written."""

    read: Callable[[JuteReader], Any]
    write: Callable[[bytearray, Any], object]
    number: str = ""  # the `struct` format character, if the item is a number of fixed size


@cache
def _layout(kind: type[Any]) -> Struct | tuple[JuteField, ...]:
    """
    Return how to read and write each item of a record class.

    If all items are numbers, return one Struct instead. That is faster, and each reply has such records (headers,
    Stat).
    """
    fields = tuple([_field_for_hint(hint) for hint in get_type_hints(kind, include_extras=True).values()])
    if all(field.number for field in fields):
        return Struct(">" + "".join(field.number for field in fields))
    return fields


def _field_for_hint(hint: Any) -> JuteField:
    """Return the field for an item's annotation: a basic type such as `Int`, a tuple of items, or a record class."""
    if get_origin(hint) is Annotated:
        # A basic type has its `JuteField` as the second argument of `Annotated`; see `Int` below.
        field: JuteField = get_args(hint)[1]
        return field
    if get_origin(hint) is tuple:
        return vector(_field_for_hint(get_args(hint)[0]))
    return nested(hint)


def decode[R: tuple[Any, ...]](kind: type[R], reader: JuteReader) -> R:
    """Read a record; raises MalformedError if the bytes are not a valid one."""
    layout = _layout(kind)
    if isinstance(layout, Struct):
        return kind(*layout.unpack_from(reader.data, reader.advance(layout.size)))
    return kind(*[field.read(reader) for field in layout])


def encode(record: tuple[Any, ...], out: bytearray | None = None) -> bytearray:
    """Append a record to ``out`` (default: a new bytearray), and return ``out``."""
    out = bytearray() if out is None else out
    layout = _layout(type(record))
    if isinstance(layout, Struct):
        out += layout.pack(*record)
        return out
    for field, value in zip(layout, record, strict=True):
        field.write(out, value)
    return out


def frame(payload: bytes | bytearray) -> bytes:
    """Return a frame: the length, then the payload."""
    return _INT.pack(len(payload)) + payload


def wrap_int(value: int) -> int:
    """Wrap a number on overflow, like Java's int."""
    return (value + 0x80000000) % 0x100000000 - 0x80000000


def _number_field(code: str) -> JuteField:
    """Return the field for a number with this `struct` format character."""
    number = Struct(">" + code)

    def read(reader: JuteReader) -> Any:
        return number.unpack_from(reader.data, reader.advance(number.size))[0]

    def write(out: bytearray, value: Any) -> None:
        out += number.pack(value)

    return JuteField(read, write, code)


INT = _number_field("i")
LONG = _number_field("q")
BOOL = _number_field("?")


def _read_buffer(reader: JuteReader) -> bytes | None:
    length: int = INT.read(reader)
    if length == -1:
        return None
    start = reader.advance(length)
    return bytes(reader.data[start : start + length])


def _write_buffer(out: bytearray, value: bytes | None) -> None:
    if value is None:
        out += _INT.pack(-1)
    else:
        out += _INT.pack(len(value))
        out += value


def _read_nullable_text(reader: JuteReader) -> str | None:
    data = _read_buffer(reader)
    if data is None:
        return None
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError:
        # Like Java: replace invalid UTF-8 instead of rejecting it, with one character for an encoded surrogate.
        return _SURROGATE.sub(_REPLACEMENT, data).decode("utf-8", "replace")


def _write_text(out: bytearray, value: str | None) -> None:
    if value is None:
        _write_buffer(out, None)
        return
    if not value.isascii():
        # Java encodes UTF-16 surrogates separately, so a character above U+FFFF takes six bytes.
        value = _ASTRAL.sub(_to_surrogate_pair, value)
    _write_buffer(out, value.encode("utf-8", "surrogatepass"))


def _to_surrogate_pair(match: re.Match[str]) -> str:
    """Return the two UTF-16 surrogates for the matched character, which is above U+FFFF."""
    offset = ord(match[0]) - 0x10000
    return chr(0xD800 + (offset >> 10)) + chr(0xDC00 + (offset & 0x3FF))


def _read_text(reader: JuteReader) -> str:
    """Read a string; raises MalformedError if it is null."""
    text = _read_nullable_text(reader)
    if text is None:
        raise MalformedError("a string is null")
    return text


BUFFER = JuteField(_read_buffer, _write_buffer)
TEXT = JuteField(_read_text, _write_text)

#: The types of a record's items.
Int = Annotated[int, INT]
Long = Annotated[int, LONG]
Bool = Annotated[bool, BOOL]
Buffer = Annotated[bytes | None, BUFFER]
Text = Annotated[str, TEXT]
NullableText = Annotated[str | None, JuteField(_read_nullable_text, _write_text)]


def nested(kind: type[tuple[Any, ...]]) -> JuteField:
    """Return the field for a record inside a record."""
    return JuteField(lambda reader: decode(kind, reader), lambda out, value: encode(value, out))


def vector(item: JuteField) -> JuteField:
    """Return the field for a tuple of items of one kind. A negative length (null) reads as an empty tuple."""

    def read(reader: JuteReader) -> tuple[Any, ...]:
        count: int = INT.read(reader)
        if count <= 0:
            return ()
        # Each item has at least one byte. Check, so that a wrong count cannot use up the memory.
        if count > reader.end - reader.offset:
            raise MalformedError(f"{count} items in {reader.end - reader.offset} bytes")
        return tuple([item.read(reader) for _ in range(count)])

    def write(out: bytearray, values: tuple[Any, ...]) -> None:
        INT.write(out, len(values))
        for value in values:
            item.write(out, value)

    return JuteField(read, write)

"""Keeps the passwords of stores out of errors. Drivers quote what they cannot parse, and servers what they reject."""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from urllib.parse import unquote

from zkcoord._stores.leases.error_kinds import ErrorKind, rejection_error
from zkcoord.errors import ConfigError

_IN_URL = re.compile(r"://[^:/]*:(.*)@", re.DOTALL)
_IN_OPTION = re.compile(r"(?i)(?:password|passwd|pwd) ?= ?('[^']*'|[^&\s]+)")

#: What precedes a password that is not known here, such as one that the user's function reads, or a part of one.
_QUOTED = re.compile(
    r"(://[^:/\s]*:)\S*(?=@)|(password=)\S+|(host(?: name)? ['\"])\S*(?=@)"
    r"|(with args beginning with: |percent-encoded (?:token|value): |unexpected spaces found in ).*"
    r"|(missing \"=\" after ).*(?= in connection info)|(invalid integer value ).*(?= for connection option)"
)


def passwords_in(text: str) -> list[str]:
    """Return what may be a password in a URL or connection string, and the parts that a parser may cut it into."""
    found = [one.strip("'") for one in _IN_URL.findall(text) + _IN_OPTION.findall(text)]
    parts = [part for one in found for part in re.split(r"[@/?#:\s]", one) if len(part) > 3]
    return [*found, *map(unquote, found), *parts]


def mask_passwords(text: str, passwords: Iterable[str]) -> str:
    """Return the string with stars in place of passwords."""
    text = _QUOTED.sub(lambda found: f"{found[found.lastindex or 0]}***", text)
    for password in sorted(filter(None, passwords), key=len, reverse=True):
        text = re.sub(rf"(?i)(?<![a-z\d]){re.escape(password)}(?![a-z\d])", "***", text)
    return text


@contextmanager
def translating_connect_errors(
    passwords: list[str], classify: Callable[[Exception], ErrorKind]
) -> Iterator[None]:
    """Take passwords out of the body's error and its causes, and turn a refusal into a `ConfigError`."""
    try:
        yield
    except Exception as error:
        is_refusal = classify(error) is ErrorKind.REFUSED  # first, since the password may be one of the words
        chain: list[BaseException] = [error]
        for one in chain:
            chain += [cause for cause in (one.__cause__, one.__context__) if cause and cause not in chain]
            one.args = tuple(
                mask_passwords(part, passwords) if isinstance(part, str) else part for part in one.args
            )
            if isinstance(one, OSError) and isinstance(one.strerror, str):
                one.strerror = mask_passwords(one.strerror, passwords)
        if is_refusal and not isinstance(error, ConfigError):
            raise rejection_error(error) from error
        raise

"""
Keeps the passwords of stores out of errors. Client libraries quote what they cannot parse, and servers what they
reject.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from urllib.parse import unquote

from zkcoord._stores.leases.error_kinds import ErrorKind, rejection_error
from zkcoord.errors import ConfigError

#: These find a password in a URL, and in an option of a URL or connection string.
_IN_URL = re.compile(r"://[^:/]*:(.*)@", re.DOTALL)
_IN_OPTION = re.compile(r"(?i)(?:password|passwd|pwd) ?= ?('[^']*'|[^&\s]+)")

#: Matches a password that is not known here, such as one that the user's function reads, or a part of a password. It is
#: recognized by the text before it in a library's or server's message, which each alternative captures.
_QUOTED = re.compile(
    r"(://[^:/\s]*:)\S*(?=@)|(password=)\S+|(host(?: name)? ['\"])\S*(?=@)"
    r"|(with args beginning with: |percent-encoded (?:token|value): |unexpected spaces found in ).*"
    r"|(missing \"=\" after ).*(?= in connection info)|(invalid integer value ).*(?= for connection option)"
)

#: A shorter part of a password is not masked by itself.
_MIN_PART_LENGTH = 4


def passwords_in(text: str) -> list[str]:
    """Return what may be a password in a URL or connection string, and the parts that a parser may cut it into."""
    passwords = [password.strip("'") for password in _IN_URL.findall(text) + _IN_OPTION.findall(text)]
    # A parser may split a URL or connection string at the characters below, and quote one piece in its error.
    parts = [
        part
        for password in passwords
        for part in re.split(r"[@/?#:\s]", password)
        if len(part) >= _MIN_PART_LENGTH
    ]
    return [*passwords, *map(unquote, passwords), *parts]


def mask_passwords(text: str, passwords: Iterable[str]) -> str:
    """Return the string with stars in place of passwords."""
    # Keep the text that the matching alternative has captured, and mask the rest of the match.
    text = _QUOTED.sub(lambda match: f"{match[match.lastindex or 0]}***", text)
    # The longest come first, so that masking a part does not hide the whole password from the search. A password is
    # masked only where no letter or digit touches it.
    for password in sorted(filter(None, passwords), key=len, reverse=True):
        text = re.sub(rf"(?i)(?<![a-z\d]){re.escape(password)}(?![a-z\d])", "***", text)
    return text


@contextmanager
def translating_connect_errors(
    passwords: list[str], classify: Callable[[Exception], ErrorKind]
) -> Iterator[None]:
    """
    Mask passwords in an error of the ``with`` block, and in its causes and contexts.

    If `classify` says that the server has refused this client, raise a `ConfigError` instead of that error.
    """
    try:
        yield
    except Exception as error:
        # Classify before masking, since the password may be one of the words by which `classify` knows the error.
        is_refusal = classify(error) is ErrorKind.REFUSED
        chain: list[BaseException] = [error]
        # The list grows during the loop, until it has all causes and contexts.
        for chained in chain:
            chain += [
                cause for cause in (chained.__cause__, chained.__context__) if cause and cause not in chain
            ]
            chained.args = tuple(
                mask_passwords(part, passwords) if isinstance(part, str) else part for part in chained.args
            )
            if isinstance(chained, OSError) and isinstance(chained.strerror, str):
                chained.strerror = mask_passwords(chained.strerror, passwords)
        if is_refusal and not isinstance(error, ConfigError):
            raise rejection_error(error) from error
        raise

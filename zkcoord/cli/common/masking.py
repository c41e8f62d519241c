"""
Keeps the password of a misplaced URL out of a command's messages and tables.

A URL is *misplaced* if it was given anywhere but in ``--hosts``. A URL is a valid path or filter, and scripts may use
one as a lock's name, so it is not rejected. For the same reason, output for programs keeps stored names as they are.
The output of child processes does not pass through here.
"""

import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, TextIO

# Patterns for the login in a URL. Their groups are the scheme, "user:", the password and the start of the host. The
# first skips https://host:8080/@name, where the number is a port. The second has no user, since redis-cli takes a
# single word before the @ for the password.
_LOGINS = (
    r"(?s)\b(\w+)://([^:/]*:)(?!\d{1,5}/)(.+)@(\w*)",
    r"(rediss?|valkeys?)://()([^:/]+)@(\w*)",
)
#: The pattern for a password in a URL's query. Its groups are the option's name with "=", and the password.
_QUERY_PASSWORD = r"(?i)[?&;](\w*(?:password|passwd|pwd)=)([^&]+)"

#: The rest of a word, up to the end of a JSON string or a terminal's escape sequence.
_REST_OF_WORD = r'(?:\\.|[^\s"\\\x1b])+'


@contextmanager
def masking_passwords(urls: Iterable[str]) -> Iterator[None]:
    """Replace the passwords of these URLs with stars on stdout and stderr."""
    patterns = [re.compile(pattern) for url in urls for pattern in _password_patterns(url)]
    with (
        redirect_stdout(_MaskingStream(sys.stdout, patterns)),
        redirect_stderr(_MaskingStream(sys.stderr, patterns)),
    ):
        yield


def masked(text: str) -> str:
    """Hide the passwords in a message that bypasses `sys.stdout` and `sys.stderr`, if `masking_passwords` is active."""
    stream: object = sys.stderr
    return stream.mask(text) if isinstance(stream, _MaskingStream) else text


def unmasked_stdout() -> TextIO:
    """Return stdout without the mask, for names that a program may pass to another command."""
    stream: object = sys.stdout
    return stream.exact if isinstance(stream, _MaskingStream) else sys.stdout


def _password_patterns(url: str) -> Iterator[str]:
    """Yield a pattern for each way in which a password is printed. Its group is the text before the password."""
    for login in _LOGINS:
        for parts in re.findall(login, url):
            scheme, user, password, host = map(re.escape, parts)
            # The password exactly as it was given.
            yield f"({user}){password}(?=@)"
            # Paths lose their double slashes, messages escape characters, and both ends can be truncated. So this masks
            # all between the user and the host, or the rest of the word if the host is cut off.
            yield rf"({scheme}:/+{user})(?:\S+(?=@{host})|{_REST_OF_WORD})"
            # The start of the URL is cut off, and an ellipsis stands in its place.
            yield rf"(…)\S+(?=@{host})"
    for option, password in re.findall(_QUERY_PASSWORD, url):
        yield f"({option})(?:{re.escape(password)}|{_REST_OF_WORD})"


class _MaskingStream:
    """Wraps a text stream, and replaces passwords with stars in all that is written. `exact` is the wrapped stream."""

    def __init__(self, stream: TextIO, patterns: list[re.Pattern[str]]) -> None:
        self.exact = stream
        self._patterns = patterns

    def mask(self, text: str) -> str:
        for pattern in self._patterns:
            text = pattern.sub(r"\1***", text)
        return text

    def write(self, text: str) -> int:
        self.exact.write(self.mask(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.exact, name)

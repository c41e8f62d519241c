"""
Distinguishes a Redis or SQL server that refuses this client from one that is down, and makes the errors for both.

An acquire waits only for a server that is down, an *outage*. A *refusal* means that a setting or a
permission is wrong, and becomes a `ConfigError`. Each store classifies its client library's errors as an `ErrorKind`.
What follows from a kind is the same on all stores.

If a running server returns the same unrecognized error for 3 s, and this client has never succeeded, the wait
ends with a `ConfigError` that quotes the error. After the first success, such an error counts as an outage,
unless it keeps zkcoord from creating one of its tables.
"""

import re
from copy import copy
from enum import Enum, auto

from zkcoord._core.refusals import access_denied_error, is_closed_port
from zkcoord._runtime import clock
from zkcoord.errors import ConfigError, ConnectionLostError

#: An `UNKNOWN` error counts as a refusal once it has come this many times, over at least `_MIN_REPEAT_SPAN_S` seconds.
_MIN_REPEATS = 3
_MIN_REPEAT_SPAN_S = 3.0

#: When more different errors than this are being counted, the counts start anew.
_MAX_COUNTED_ERRORS = 16

#: The attribute that `mark_never_succeeded` sets.
_NEVER_SUCCEEDED_ATTRIBUTE = "zkcoord_is_untried"

UNAVAILABLE_TEXT = "the server was unavailable"

_REJECTED_TEXT = (
    "the server rejects this client: check the user, password, TLS settings, database, tables and permissions that"
    " client= connects to"
)
_CANNOT_OPEN_FILE_TEXT = (
    "the server rejects this client: SQLite cannot open its file. Create its directory, and let this user"
    " write there"
)


class ErrorKind(Enum):
    """What an error of a client library means."""

    OUTAGE = auto()  # no server has answered, or its error is known to pass
    STARTING = auto()  # the server is about to serve
    BLOCKED = auto()  # another session has locked the table or row
    REFUSED = auto()  # a setting is wrong
    NO_PERMISSION = auto()  # the user lacks a right
    UNKNOWN = auto()  # any other error of a running server


class BlockedError(Exception):
    """
    The server is up, but makes zkcoord's statements wait.

    Attributes:
        reason: cause and remedy; empty if the statement has only collided with another one.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason or "another transaction blocks the statement")
        self.reason = reason


class QueuedError(TimeoutError):
    """The server answers, but the caller's timeout has ended while this process had earlier requests to send."""

    # Copying or unpickling an exception passes its message to the constructor, so arguments are accepted and ignored.
    def __init__(self, *_: object) -> None:
        super().__init__("the server answers, but this process had too many requests to send in that time")


def describe_error(error: BaseException) -> str:
    """Return an error's type and text. The repr of redis-py's errors lacks the text."""
    return f"{type(error).__name__}: {error}"


def connection_lost_error(
    text: str, note: str, *, maybe_applied: bool = False, hosts: str | None = None
) -> ConnectionLostError:
    """
    Return the error for a server that did not answer, with the message `text` and the details in `note`.

    If `note` reports a closed port, the message begins with "connection refused", and a hint is added.
    """
    note = " ".join(note.split())  # libpq's errors have several lines
    if not is_closed_port(note):
        return ConnectionLostError(text, maybe_applied, note=note, hosts=hosts)
    text = f"connection refused: {text if text.startswith(UNAVAILABLE_TEXT) else UNAVAILABLE_TEXT}"
    error = ConnectionLostError(text, maybe_applied, note=note, hosts=hosts)
    error.add_note("hint: check the host and the port, and that the server is running")
    return error


def no_reply_error(hosts: str) -> ConnectionLostError:
    """Return the error for a wait that has timed out before any request has failed."""
    # `maybe_applied` tells the caller that the server may have carried out the request.
    return connection_lost_error(
        "the server did not answer in time", f"asked: {hosts}", maybe_applied=True, hosts=hosts
    )


def rejection_error(error: Exception, hint: str = "") -> ConfigError:
    """
    Return the error for a refusal. `hint` says which permissions to grant, if that is known.

    The library's text is only a note, since the message may reach a web page.
    """
    text = _CANNOT_OPEN_FILE_TEXT if "unable to open database file" in str(error) else _REJECTED_TEXT
    # This makes a `ConfigError` with a message and a note. It is marked as a denial, which may pass, so that
    # long-running callers such as a work queue may retry.
    refused = access_denied_error(f"{text}. {hint}" if hint else text, describe_error(error))
    refused.__cause__ = error
    return refused


def drop_tracebacks(error: BaseException | None, outer_error: BaseException | None = None) -> None:
    """
    Remove the tracebacks of an error and its chain of contexts, so that they keep no frames alive.

    Stop at `outer_error`, which the program was handling already, and which stays as it is.
    """
    while error is not None and error is not outer_error:
        error = error.with_traceback(None).__context__


def copy_for_raising(error: Exception) -> Exception:
    """
    Return a copy of a `ConfigError` to raise in its place; any other error is returned as it is.

    The original is in variables of the callers, so its traceback would close a reference cycle if it were raised.
    """
    if type(error) is not ConfigError:
        return error
    fresh = copy(error).with_traceback(error.__traceback__)
    fresh.__cause__ = error.__cause__
    fresh.__context__ = error.__context__
    fresh.__suppress_context__ = error.__suppress_context__
    return fresh


def mark_never_succeeded(error: Exception) -> None:
    """
    Mark an error as coming from an operation that has never worked.

    `UnknownErrorCounter` counts such an error even after other operations have succeeded.
    """
    vars(error)[_NEVER_SUCCEEDED_ATTRIBUTE] = True


class UnknownErrorCounter:
    """
    Counts `ErrorKind.UNKNOWN` errors until the first success.

    No list has all refusals of all servers, proxies and languages. But if nothing has worked yet, and a running server
    gives the same error again and again, the settings are the likely cause. After a success, the settings are not to
    blame.

    Attributes:
        has_succeeded: set by the counter's user at the first success.
    """

    def __init__(self) -> None:
        self.has_succeeded: bool = False
        self._seen: dict[str, tuple[float, int]] = {}  # since when and how often, by text

    def escalate_if_repeated(self, error: Exception) -> Exception:
        """Return the error, or a `ConfigError` that quotes it if it keeps coming."""
        if self.has_succeeded and not hasattr(error, _NEVER_SUCCEEDED_ATTRIBUTE):
            return error
        if len(self._seen) > _MAX_COUNTED_ERRORS:
            self._seen = {}
        # Remove ids and ports, which may differ between the repeats of one error.
        text = re.sub(r"[\da-f-]*\d[\da-f-]*", "", describe_error(error))
        now = clock.now()
        since, times = self._seen.get(text, (now, 0))
        self._seen[text] = since, times + 1
        if times + 1 < _MIN_REPEATS or now < since + _MIN_REPEAT_SPAN_S:
            return error
        refused = access_denied_error(
            f"the server rejects this client again and again: {describe_error(error)}"
        )
        refused.__cause__ = error
        return refused

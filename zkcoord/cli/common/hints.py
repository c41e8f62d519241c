"""
Prints the library's errors, with their hints rewritten for the command line.

The library's messages name Python arguments, such as ``tls=True``. A command's user needs the option, ``--tls``.
"""

import re
import sys
from functools import partial

from zkcoord import errors
from zkcoord.cli.common import stderr

#: Phrases of the library, and what a command says instead.
PHRASES = {
    "auth=[('digest', 'user:password')]": "--auth digest:USER:PASSWORD",
    " to Coordinator or configure()": "",
    " (auth_data= to a KazooClient)": "",
    "auth= or sasl_options=, or with ": "",
    "auth= and sasl_options=": "--auth and --kerberos",
    "auth= or --auth": "--auth",
    "tls=True or --tls": "--tls",
    "tls=True": "--tls",
    "verify_certs=False": "--no-verify-certs",
    "check_hostname=False": "--no-check-hostname",
    "use rediss:// or ssl=True": "use rediss://",
    "that client= connects to": "that --hosts connects to",
    ", or as sentinel_kwargs= of redis-py's Sentinel": "",
    "a plain lock of the default dialect": "`zkcoord run` without --shared, --exclusive, --permits or --dialect",
    "the .read or .write of a read/write lock": "`zkcoord run --shared` or `--exclusive`",
    "a semaphore with permits=None": "`zkcoord run --permits 1`",
    'a lock with dialect="kazoo"': "`zkcoord run --dialect kazoo`",
    'a lock with dialect="curator-latch"': "`zkcoord run --dialect curator-latch`",
    "resize() or `zkcoord resize`, or give permits= to the semaphore, or": "`zkcoord resize`, or give",
    "names that come from data with zkcoord.quote()": "such names, for example as in a URL (%2F)",
    " as the hosts of Coordinator or configure()": "",
    ", or pass a function that returns a new connection": "",
    " or SlotName()": "",
    " or late=": "",
    "use a longer timeout": "give a longer --timeout",
}

#: Matches a Python argument that has an option of the same name. Inside a path or URL, it is the user's own text, and
#: does not match.
_ARGUMENT = r"(?<![^\s(])(?P<name>auth|acl|ca|certfile|keyfile|keyfile_password|permits)=(?=(?P<next>\S?))"

#: A path in a message, in the quotes of Python or the shell, or bare.
_PATH = r"""(?P<path>'/(?:'"'"'|[^'\n])*'|"/[^"\n]*"|(?<!\S)/\S+)"""

#: Matches the first word of the library's errors about a store's URL, which `print_error` replaces with the option.
_URL_ERROR_START = re.compile(r"\A(?:client(?= is | has | lists | must list )|RedisLock(?= needs ))")


def with_cli_hints(text: str) -> str:
    """Return a message of the library with options in place of Python arguments. Paths in it are not changed."""
    for phrase, replacement in PHRASES.items():
        if phrase in text:
            # The pattern tries a path first, so that a phrase inside a path is consumed with that path.
            text = re.sub(f"{_PATH}|{re.escape(phrase)}", partial(_unless_path, replacement), text)
    return re.sub(f"{_PATH}|{_ARGUMENT}", lambda match: match["path"] or _as_option(match), text)


def _unless_path(replacement: str, match: re.Match[str]) -> str:
    """Return the text to substitute for a match: a path stays as it is, and a phrase becomes `replacement`."""
    return match["path"] or replacement


def explain_for_cli(error: BaseException) -> str:
    """Return an error and its notes as one line, with hints for the command line."""
    return with_cli_hints(errors.explain(error))


def print_error(error: BaseException, store_option: str = "--hosts") -> None:
    """
    Print an error to stderr: on a terminal with a line for each note, elsewhere as one line.

    `store_option` is the option or variable with which the user named the store.
    """
    # A `structured_sink` gets the messages in place of stderr, under ``zkcoord cron --log-format json``.
    is_terminal = stderr.structured_sink is None and sys.stderr.isatty()
    text = with_cli_hints(_error_as_lines(error)) if is_terminal else explain_for_cli(error)
    stderr.say(_URL_ERROR_START.sub(store_option, text))


def _error_as_lines(error: BaseException) -> str:
    """Return the error's text, its notes, and last its hints. A note that is only the path goes before the text."""
    text = str(error) or type(error).__name__
    notes = list(getattr(error, "__notes__", ()))
    if notes and notes[0] == getattr(error, "path", None):
        text = f"{notes.pop(0)}: {text}"
    return "\n".join([text, *sorted(notes, key=lambda note: note.startswith("hint: "))])


def _as_option(argument: re.Match[str]) -> str:
    """Return the option for a match of `_ARGUMENT`, followed by a space if the message gives it a value."""
    # "next" is the character after the "=". It is empty before a space or the end, and "" is in every string.
    has_value = argument["next"] not in ",;:.)"
    option = f"--{argument['name'].replace('_', '-')}"
    return f"{option} " if has_value else option

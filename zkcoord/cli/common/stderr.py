"""Messages for the user. Needs neither click nor rich, since it also says that they are missing."""

import sys
from collections.abc import Callable
from contextlib import suppress

#: Gets the text and fields of each message instead of stderr, under ``zkcoord cron --log-format json``.
structured_sink: Callable[..., None] | None = None


def say(text: str, **fields: object) -> None:
    """Print a line to stderr, and ignore write errors, such as a full disk. `fields` are only for a structured log."""
    if structured_sink is not None:
        structured_sink(text, **fields)
        return
    with suppress(OSError):
        print(f"zkcoord: {text}\n", end="", file=sys.stderr, flush=True)  # one write: other threads log

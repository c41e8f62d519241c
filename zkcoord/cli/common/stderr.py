"""Messages for the user. Needs neither click nor rich, since it also says that they are missing."""

import sys
from contextlib import suppress


def say(text: str) -> None:
    """Print a line to stderr. Write errors, such as a full disk or a closed pipe, are ignored."""
    with suppress(OSError):
        print(f"zkcoord: {text}\n", end="", file=sys.stderr, flush=True)  # one write: other threads log

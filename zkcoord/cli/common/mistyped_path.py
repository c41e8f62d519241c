"""
Suggests the znode that a user at a terminal may have meant by a path that does not exist.

The search follows the path one segment at a time, and never reads the whole tree.
"""

import sys
from contextlib import suppress
from difflib import get_close_matches
from itertools import takewhile

import click
from kazoo.client import KazooClient

from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.zookeeper.monitoring.requests import reply_if_readable
from zkcoord.cli.common.admin import BaseAdmin, ZkAdmin
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.common.views import path_text
from zkcoord.errors import ConnectionLostError

#: The longest time for the requests and the comparisons together, in seconds.
_TIMEOUT_S = 0.5

#: Two names count as similar if at least this share of their characters matches.
_MIN_SIMILARITY = 0.75


def suggest_spelling(settings: CliSettings, admin: BaseAdmin, path: str) -> None:
    """Name on stderr a znode that resembles the missing `path`. Scripts get no suggestion, and lose no time on it."""
    # `admin` is the command's access to its store. Only a `ZkAdmin`, which is for ZooKeeper, has znodes to search.
    if (
        not isinstance(admin, ZkAdmin)
        or settings.is_json
        or not (sys.stdout.isatty() and sys.stderr.isatty())
    ):
        return
    with suppress(ConnectionLostError):  # this is only a hint
        # The search ends after `_TIMEOUT_S`, or at the command's own deadline if that comes first.
        suggestion = _most_similar_path(admin.client, path, admin.deadline.within(_TIMEOUT_S))
        if suggestion and suggestion != path:
            click.echo(f"hint: did you mean {path_text(suggestion)}?", err=True)


def _most_similar_path(client: KazooClient, path: str, deadline: Deadline) -> str | None:
    """
    Return `path` with each segment that does not exist replaced by the most similar one that does.

    Return None if a missing segment resembles no child, or if the deadline passes.
    """
    corrected = ""
    for name in path.split("/")[1:]:
        # `reply_if_readable` waits for the reply. It returns None if the znode is missing, or these credentials may not
        # read it.
        if reply_if_readable(client.exists_async(f"{corrected}/{name}"), deadline) is None:
            children = reply_if_readable(client.get_children_async(corrected or "/"), deadline) or ()
            by_lowercase = {child.lower(): child for child in children}
            # Comparing many names is slow, so the candidates end at the deadline.
            candidates = takewhile(lambda _: not deadline.is_over, by_lowercase)
            similar = get_close_matches(name.lower(), candidates, n=1, cutoff=_MIN_SIMILARITY)
            if not similar or deadline.is_over:
                return None
            name = by_lowercase[similar[0]]
        corrected += f"/{name}"
    return corrected

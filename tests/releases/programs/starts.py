"""The starts of rate limits with one window on a `store`: `write` stores them, `read` goes on. Since 2.3.0."""

from common import PATIENCE_S, command, outcome, recipes
from records import _client, _hosts
from reservations import LONG_S

#: How many of its three starts each limit has used, by path.
USED = {"/limited/full": 3, "/limited/Zoë": 2, f"/limited/{'x' * 300}": 1}


def _limit(store, path, count=3):
    return recipes.RateLimit(path, count, per=LONG_S, client=_client(store))


def write(store):
    for path, used in USED.items():
        for _ in range(used):
            _limit(store, path).acquire(timeout=PATIENCE_S)


def read(store):
    found = {"unreserve --all": [command("unreserve", *_hosts(store), "--all", "--yes", "/limited")[0]]}
    return found | {path: outcome(_go_on, store, path) for path in USED}


def _go_on(store, path):
    """Return which of four more calls may start."""
    return [_limit(store, path).try_acquire() for _ in range(4)]

"""
The records of rate limits with windows, weights and a pause on a `store`: `write` stores them, `read` goes on.

Since 2.4.0.
"""

from common import PATIENCE_S, command, outcome, recipes
from records import _client, _hosts
from reservations import LONG_S

PATHS = ("/windows/llm", "/windows/Zoë", f"/windows/{'x' * 300}")
PAUSED = "/windows/paused"

#: The weights that `read` tries in turn. It finds room for 6 in "main", 250 in "tokens" and 2 in "year". So each window
#: refuses one call, the fourth call fills two windows, and nothing fits after that.
WEIGHTS = ({"main": 7}, {"tokens": 251}, {"year": 3}, {"main": 6, "tokens": 250}, {})


def _limit(store, path):
    also = {"tokens": recipes.Window(1000, per=LONG_S), "year": recipes.Window(5, per=LONG_S + 86_400)}
    return recipes.RateLimit(path, 10, per=LONG_S, also=also, client=_client(store))


def write(store):
    """Each limit gets three writes, so that its record has starts of both earlier versions and of the last one."""
    for path in PATHS:
        for weight in ({"tokens": 400}, {"main": 2, "tokens": 50}, {"tokens": 300}):
            _limit(store, path).acquire(weight=weight, timeout=PATIENCE_S)
    _limit(store, PAUSED).acquire(timeout=PATIENCE_S)
    _limit(store, PAUSED).pause(365 * 86_400)


def read(store):
    found = {path: outcome(_go_on, store, path) for path in PATHS}
    return found | {PAUSED: outcome(_resume, store)}


def _go_on(store, path):
    return [_limit(store, path).try_acquire(weight=weight) for weight in WEIGHTS]


def _resume(store):
    return {
        "starts during the pause": _limit(store, PAUSED).try_acquire(),
        "exit code of resume": command("resume", *_hosts(store), PAUSED)[0],
        "starts after it": _limit(store, PAUSED).try_acquire(),
    }

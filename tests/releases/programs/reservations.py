"""What reservations keep on a `store`, as in `records`: `write` stores it, `read` goes on with it."""

from common import PATIENCE_S, command, listing, outcome, recipes

#: Nine years, since a sample is read long after it was written.
LONG_S = 9 * 365 * 86_400
PATHS = ("/reserved/restart", "/reserved/Zoë", f"/reserved/{'x' * 300}")


def _key(store, path):
    return recipes.Reservation(path, places=2, client=None if store == "zookeeper" else store)


def _hosts(store):
    return () if store == "zookeeper" else ("--hosts", store)


def write(store):
    for path in PATHS:
        for holder, ttl in (("web-1", None), ("Zoë / 2", 60), ("Zoë / 2", LONG_S)):
            _key(store, path).acquire(holder, ttl=ttl, timeout=PATIENCE_S)
    assert not command("pause", *_hosts(store), PATHS[0], "--for", "365d", "--reason", "Zoë")[0]


def read(store):
    """The pause may be over by now, so only `resume` looks at it."""
    found = {"resume": [command("resume", *_hosts(store), PATHS[0])[0]]}
    return found | {path: outcome(_go_on, store, path) for path in PATHS}


def _go_on(store, path):
    key = _key(store, path)
    return {
        "holders": [[one.holder, one.token, one.places, one.remaining is None] for one in key.holders()],
        "listed": [one["label"] for one in listing("holders", *_hosts(store), path)],
        "another name": key.try_acquire("web-3", ttl=60),
        "renewed": key.acquire("web-1", ttl=None, timeout=PATIENCE_S),
        "released": key.release("Zoë / 2"),
        "then another name": bool(key.acquire("web-3", ttl=60, timeout=PATIENCE_S)),
    }

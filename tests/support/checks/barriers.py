"""What the znodes of a double barrier say, in either protocol."""

import json


def children(zk, path, prefix):
    """Return the ids in the names of the children with this prefix."""
    names = zk.get_children(path) if zk.exists(path) else []
    return {name.removeprefix(prefix) for name in names if name.startswith(prefix)}


def record(zk, path):
    return json.loads(zk.get(path)[0]) if zk.exists(path) else {}


def alive(zk, path):
    return children(zk, path, "m-")


def entrants(zk, path):
    """Return the members that have asked to enter."""
    return children(zk, path, "e-") | {*record(zk, path).get("members", ())}


def leavers(zk, path):
    """Return the members that have asked to leave."""
    return children(zk, path, "l-") | {*record(zk, path).get("left", ())}


def has_begun(zk, path):
    return record(zk, path).get("inside", False)

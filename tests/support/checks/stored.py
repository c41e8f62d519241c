"""What a server's data folder holds, in a form to compare: every field of every znode, and the sessions."""

import shutil
from pathlib import Path
from typing import Any

from zkcoord.server import EmbeddedServer
from zkcoord.server.data_folder import SUBFOLDER, load, write_snapshot
from zkcoord.server.state import ServerState

FIELDS = "data acl aversion ctime_ms cversion czxid mtime_ms mzxid owner pzxid version".split()


def plain(state: ServerState) -> dict[str, Any]:
    """Return a state as plain values; the keys are paths, and a few words for everything else."""
    tree = state.tree
    found: dict[str, Any] = {
        "zxid": tree.last_zxid,
        "count": tree.count,
        "sessions": sorted(state.sessions),
        "ephemerals": {owner: set(paths) for owner, paths in tree.ephemerals.items() if paths},
        "containers": set(tree.containers),
        "ttl nodes": set(tree.ttl_nodes),
    }
    waiting = [("/", tree.root)]
    while waiting:
        path, node = waiting.pop()
        found[path] = {name: getattr(node, name) for name in FIELDS}
        waiting += [(f"{path.rstrip('/')}/{name}", child) for name, child in (node.children or {}).items()]
    return found


def live(server: EmbeddedServer) -> dict[str, Any]:
    """Return what a running server has in memory, when all of it is on disk."""
    server.sessions()  # a turn of its thread ends with a sync
    server.sessions()
    engine = server._engine
    return plain(ServerState(engine.replica.tree, dict.fromkeys(engine.sessions.sessions, 0)))


def stored(data: Path, copy: Path) -> ServerState:
    """Return what a restart would find, without touching the folder."""
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(data / SUBFOLDER, copy)
    return load(copy).state


class Ended:
    """Stands in for a snapshot process that has done its work."""

    def poll(self) -> int:
        return 0

    def kill(self) -> None:
        pass

    def wait(self) -> int:
        return 0


def compact_here(folder: Path, zxid: int) -> Ended:
    """Write a snapshot in this process, at once: a process of its own takes a second to start."""
    write_snapshot(folder, load(folder, before_zxid=zxid).state)
    return Ended()

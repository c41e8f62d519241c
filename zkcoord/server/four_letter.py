"""
The embedded ZooKeeper server's replies to four-letter words, the plain-text commands for monitoring.

A client sends a word, such as ``ruok``, as the first four bytes of a connection, where other clients send the length of
their first message (a *frame*). The replies have the real server's format, since tools parse them. Their values come
from the *engine*, which holds the server's znodes, sessions and connections. A `link` is the engine's record of one
connection.

Source: ZooKeeper 3.8, package ``server.command``. ``cons`` and ``mntr`` omit values of the JVM.
"""

import platform
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime

from zkcoord.server.codes import OP_NAMES
from zkcoord.server.engine import ServerEngine
from zkcoord.server.sessions import ServerConnection

WORD_BYTES = 4

NOTICE = "zkcoord embedded server, for development and tests; in memory"


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """
    Facts that the engine does not know.

    Attributes:
        port: the server's port.
        max_frame_bytes: the longest request.
        max_connections: the limit for all clients together.
        data: the data folder; empty if all data is in memory.
    """

    port: int
    max_frame_bytes: int
    max_connections: int
    data: str

    @property
    def version(self) -> str:
        """ZooKeeper's version, and what this server is. Clients parse the number before the dash."""
        return f"3.8.0-zkcoord ({'zkcoord server' if self.data else NOTICE})"


def answer(word: bytes, engine: ServerEngine, info: ServerInfo, now: float) -> str | None:
    """Return the reply to a connection's first four bytes; None if they are no known word, and so a frame's length."""
    # The connections by their numbers. The watches name their watchers by the same numbers.
    links = engine.connections
    # `engine.replica` has the tree of znodes and the watches.
    watches = engine.replica.watches.data  # like the real server, wchs, wchc and wchp only show data watches
    match word:
        case b"ruok":
            return "imok"
        case b"isro":
            return "rw"
        case b"srvr":
            return f"Zookeeper version: {info.version}\n{_statistics(engine)}"
        case b"stat":
            clients = "".join(_connection_line(link, is_brief=True) for link in links.values())
            return f"Zookeeper version: {info.version}\nClients:\n{clients}\n{_statistics(engine)}"
        case b"cons":
            return "".join(_connection_line(link, is_brief=False) for link in links.values()) + "\n"
        case b"conf":
            return _conf(engine, info)
        case b"mntr":
            return _mntr(engine, info, now)
        case b"dump":
            return _dump(engine)
        case b"wchs":
            counts = f"{len(watches.by_watcher)} connections watching {len(watches.by_path)} paths"
            return f"{counts}\nTotal watches:{watches.count()}\n"
        case b"wchc":
            by_watcher = watches.by_watcher.items()
            groups = [
                _indented_list(f"0x{links[number].session_id:x}", sorted(paths))
                for number, paths in by_watcher
            ]
            return "".join(groups) + "\n"
        case b"wchp":
            by_path = watches.by_path.items()
            groups = [
                _indented_list(path, [f"0x{links[number].session_id:x}" for number in watchers])
                for path, watchers in by_path
            ]
            return "".join(groups) + "\n"
        case b"envi":
            return (
                f"Environment:\nzookeeper.version={info.version}\nhost.name={platform.node()}\n"
                f"python.version={platform.python_version()}\n"
                f"python.implementation={platform.python_implementation()}\nos.name={platform.system()}\n"
                f"os.arch={platform.machine()}\nos.version={platform.release()}\n"
            )
    return None


def _indented_list(title: str, lines: Iterable[str]) -> str:
    """Return a title line, followed by the lines, each indented by a tab."""
    return f"{title}\n" + "".join(f"\t{line}\n" for line in lines)


def _statistics(engine: ServerEngine) -> str:
    """Return the server's counters, as ``srvr`` and ``stat`` show them."""
    tree = engine.replica.tree
    # Latency is not measured, and always shown as 0. `tree.count` leaves out the root, which ZooKeeper counts.
    return (
        "Latency min/avg/max: 0/0.0/0\n"
        f"Received: {engine.received}\nSent: {engine.sent}\nConnections: {len(engine.connections)}\n"
        f"Outstanding: 0\nZxid: 0x{tree.last_zxid:x}\nMode: standalone\nNode count: {tree.count + 1}\n"
    )


def _connection_line(link: ServerConnection, is_brief: bool) -> str:
    """Return one connection's line: brief for ``stat``, or with its session and latest request for ``cons``."""
    has_session = int(link.session_id != 0)
    text = f" /{link.address}:{link.port}[{has_session}](queued=0,recved={link.received},sent={link.sent}"
    if not is_brief and has_session:
        # The fields are the session's id, its last operation, when the connection was opened, the timeout, the last xid
        # and zxid, and the time of the last reply. The masks show a negative id without a sign.
        text += (
            f",sid=0x{link.session_id:x},lop={OP_NAMES.get(link.last_op, 'NA')},est={link.opened_ms}"
            f",to={link.timeout_ms},lcxid=0x{link.last_xid & 0xFFFFFFFF:x}"
            f",lzxid=0x{link.last_zxid & 0xFFFFFFFFFFFFFFFF:x}"
            f",lresp={link.last_reply_ms},llat=0,minlat=0,avglat=0,maxlat=0"
        )
    return f"{text})\n"


def _conf(engine: ServerEngine, info: ServerInfo) -> str:
    """Return the reply to ``conf``: the server's settings."""
    settings = engine.settings
    data = info.data or "(in memory)"
    return (
        f"clientPort={info.port}\nsecureClientPort=-1\ndataDir={data}\ndataLogDir={data}\n"
        f"tickTime={settings.tick_ms}\nmaxClientCnxns={info.max_connections}\n"
        f"minSessionTimeout={settings.min_timeout_ms}\nmaxSessionTimeout={settings.max_timeout_ms}\n"
        f"clientPortListenBacklog=-1\nserverId=0\njute.maxbuffer={info.max_frame_bytes}\n"
    )


def _mntr(engine: ServerEngine, info: ServerInfo, now: float) -> str:
    """Return the reply to ``mntr``: one metric on each line."""
    tree = engine.replica.tree
    watches = engine.replica.watches
    # `tree.count` leaves out the root, which ZooKeeper counts.
    values: dict[str, object] = {
        "version": info.version,
        "server_state": "standalone",
        "ephemerals_count": sum(len(paths) for paths in tree.ephemerals.values()),
        "num_alive_connections": len(engine.connections),
        "avg_latency": 0.0,
        "outstanding_requests": 0,
        "znode_count": tree.count + 1,
        "global_sessions": len(engine.sessions.sessions),
        "packets_sent": engine.sent,
        "packets_received": engine.received,
        "watch_count": watches.data.count() + watches.children.count(),
        "min_latency": 0,
        "max_latency": 0,
        "approximate_data_size": tree.data_bytes(),
        "local_sessions": 0,
        "uptime": int(now * 1000) - engine.started_ms,
    }
    return "".join(f"zk_{name}\t{value}\n" for name, value in values.items())


def _dump(engine: ServerEngine) -> str:
    """Return the reply to ``dump``: the sessions by time of expiry, their ephemeral nodes, and the connections."""
    by_due = engine.sessions.ids_by_expiry()
    ephemerals = engine.replica.tree.ephemerals
    text = f"SessionTracker dump:\nSession Sets ({len(by_due)})/({len(engine.sessions.sessions)}):\n"
    for due_ms, ids in by_due:
        due = datetime.fromtimestamp(due_ms / 1000, UTC).strftime("%a %b %d %H:%M:%S UTC %Y")
        text += _indented_list(f"{len(ids)} expire at {due}:", [f"0x{session_id:x}" for session_id in ids])
    text += f"ephemeral nodes dump:\nSessions with Ephemerals ({len(ephemerals)}):\n"
    for session_id, paths in ephemerals.items():
        text += _indented_list(f"0x{session_id:x}:", paths)
    links = engine.connections.values()
    return text + _indented_list(
        "Connections dump:",
        [f"ip: /{link.address}:{link.port} sessionId: 0x{link.session_id:x}" for link in links],
    )

"""
`zkcoord sessions`: shows ZooKeeper's connected clients and their locks. It changes nothing.

Two sources are joined by session id: the connections that the servers list, and the *members*, which are the znodes of
holders and waiters in the queues of locks. A member's token is the id of the transaction that created it, so a smaller
token means an older member.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

import click

from zkcoord._lock.members import Client, Member, printable, server_time
from zkcoord._runtime import clock
from zkcoord._stores.zookeeper.kazoo.client import check_hosts
from zkcoord._stores.zookeeper.monitoring.reading import iter_queues
from zkcoord.cli.common import views
from zkcoord.cli.common.admin import open_zk_admin
from zkcoord.cli.common.columns import Column, ColumnKind, ColumnPriority
from zkcoord.cli.common.connect import require_zookeeper
from zkcoord.cli.common.filters import with_filter_hint
from zkcoord.cli.common.liveness import ClientConnection, ClientConnections
from zkcoord.cli.common.options import CliSettings, common_options, root_argument
from zkcoord.cli.common.views import Json, View, ViewRow, path_text


@click.command()
@root_argument
@click.option("--holding", is_flag=True, help="Only sessions that hold a lock.")
@click.option("--waiting", is_flag=True, help="Only sessions that wait for a lock.")
@common_options
@click.pass_obj
def sessions(settings: CliSettings, root: str, holding: bool, waiting: bool) -> None:
    """
    Show the connected clients and their locks under ROOT.

    \b
      zkcoord sessions
      zkcoord sessions /app --waiting --json

    ROOT is "/" by default. Name all servers in --hosts: each one knows only its own clients. It must allow cons in
    4lw.commands.whitelist, or run its admin server. CONNECTED is "?" if no server could tell.
    """
    require_zookeeper(settings)
    check_hosts(settings.hosts)
    with open_zk_admin(settings) as admin:
        # The paths that may not be listed are added to `admin.unreadable`, and `admin.show` reports them.
        queues = iter_queues(admin.client, root, admin.deadline, admin.unreadable)
        members = [member for queue, _limit in queues for member in queue]
        # Only after reading the members, so that a client that has just connected is not shown as gone.
        admin.load_connections()
        shown_sessions = [
            session
            for session in collect_sessions(members, admin.connections)
            if (session.holds or not holding) and (session.waits or not waiting)
        ]
        # If the view is empty, its message then also names --holding or --waiting.
        view = with_filter_hint(sessions_view(shown_sessions, root, clock.utc()))
        # `show` returns the number of rows, and mentions a missing root only if there are none. But connected clients
        # have rows even without locks, so say it here in that case.
        if admin.show(view, root) and not members and admin.is_missing(root):
            click.echo(f"{path_text(root)} does not exist", err=True)


@dataclass(frozen=True, slots=True)
class SessionInfo:
    """What the command shows about one session."""

    number: int  # its id, signed; 0 for persistent znodes, which no session owns
    members: tuple[Member, ...]  # holders first, then waiters, each oldest first
    client: Client  # whether its client is connected, and for how long it has been silent
    server: str | None = None  # the server that lists its connection, if any does
    connection: ClientConnection | None = None

    @property
    def holds(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members if member.holds)

    @property
    def waits(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members if not member.holds)


def collect_sessions(members: Iterable[Member], connections: ClientConnections) -> list[SessionInfo]:
    """
    Return each session that owns one of the members or has a connection.

    Sessions with members come first, by their oldest member. The others follow by id.
    """
    members_by_session: dict[int, list[Member]] = {}
    for member in members:
        members_by_session.setdefault(member.session, []).append(member)
    infos = []
    for session_id in members_by_session.keys() | connections.connection_by_session.keys():
        server, connection = connections.connection_by_session.get(session_id, (None, None))
        session_members = sorted(
            connections.with_client_states(members_by_session.get(session_id, ())),
            key=lambda member: (not member.holds, member.token),
        )
        infos.append(
            SessionInfo(
                session_id, tuple(session_members), connections.client_state(session_id), server, connection
            )
        )
    return sorted(infos, key=_sort_key)


def _sort_key(session: SessionInfo) -> tuple[bool, int, int]:
    """Return the key that sorts sessions by their oldest member, and then those without members by unsigned id."""
    oldest_token = min((member.token for member in session.members), default=0)
    return not session.members, oldest_token, session.number & (2**64 - 1)


def sessions_view(sessions: Iterable[SessionInfo], root: str, now: datetime) -> View:
    """
    Return the view of these sessions, with one row for each.

    `columns` are those of a table. A column's kind says how its cells are cut, and its priority which columns stay in a
    narrow terminal. `plain_columns` are the fields of plain output, on which scripts depend.
    """
    return View(
        title=f"connected clients, and sessions with locks under {path_text(root)}",
        columns=(
            Column("SESSION", ColumnKind.WHOLE),
            Column("PROCESS", ColumnKind.PROCESS),
            Column("HOLDS", ColumnKind.PATH),
            Column("WAITS FOR", ColumnKind.PATH, ColumnPriority.IMPORTANT),
            Column("SILENT", ColumnKind.LIVENESS, ColumnPriority.USEFUL),
            Column("OLDEST", ColumnKind.WHOLE, ColumnPriority.DETAIL),
            Column("CONNECTED", priority=ColumnPriority.DETAIL),
            Column("LABEL", priority=ColumnPriority.DETAIL),
            Column("TIMEOUT", ColumnKind.WHOLE, ColumnPriority.DETAIL),
            Column("SERVER", priority=ColumnPriority.DETAIL),
        ),
        plain_columns=(
            *("SESSION", "HOST", "PID", "HOLDS", "WAITS FOR", "OLDEST", "CONNECTED"),
            *("WHO", "TIMEOUT", "SERVER", "SILENT"),
        ),
        rows=[_session_row(session, now) for session in sessions],
        empty_text=f"no session has locks under {path_text(root)}",
    )


def _session_row(session: SessionInfo, now: datetime) -> ViewRow:
    """
    Return the row of one session. Its first member supplies the host, the pid and the label, a text for operators.
    """
    first_member = session.members[0] if session.members else None
    connection = session.connection
    is_connected = session.client.is_connected
    ages = [age for member in session.members if (age := views.age_s(member, now)) is not None]
    cells = {
        "SESSION": views.session_text(session.number) if session.number else "none",
        "HOLDS": views.first_path_and_count(member.path for member in session.holds),
        "WAITS FOR": views.first_path_and_count(member.path for member in session.waits),
        "OLDEST": views.age_text(max(ages, default=None)),
        "CONNECTED": {
            True: connection.address if connection else "yes",
            False: "no",
            None: "?" if session.number else None,
        }[is_connected],
        "WHO": first_member and views.holder_text(first_member),
        "TIMEOUT": f"{connection.timeout_s:g}s" if connection and connection.timeout_s is not None else None,
        "SERVER": session.server,
        "SILENT": views.silence_text(session.client) if session.number else None,
    }
    data: dict[str, Json] = {
        "session": views.session_text(session.number),
        "host": first_member.host if first_member else None,
        "pid": first_member.pid if first_member else None,
        "holds": [views.member_json(member, now) for member in session.holds],
        "waits": [views.member_json(member, now) for member in session.waits],
        "connected": is_connected,
        "address": printable(connection.address) if connection else None,
        "server": session.server,
        "timeout_s": connection.timeout_s if connection else None,
        **views.client_json(session.client),
        "connected_since": views.iso_time(server_time(connection.opened_ms or 0)) if connection else None,
    }
    # A row has its cells by heading, its JSON object, and the cells that only a table has: here PROCESS and LABEL.
    # `member_cells` supplies HOST and PID.
    return ViewRow(
        views.member_cells(first_member, now) | cells, data, views.process_cells(first_member, "PROCESS")
    )

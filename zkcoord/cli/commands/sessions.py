"""`zkcoord sessions`: shows the connected clients and their locks. It changes nothing."""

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
    with open_zk_admin(settings) as look:
        found = iter_queues(look.client, root, look.deadline, look.unreadable)
        members = [member for queue, _limit in found for member in queue]
        # Only after reading the members, so that a client that has just connected is not shown as gone.
        look.load_connections()
        shown = [
            session
            for session in gather(members, look.connections)
            if (session.holds or not holding) and (session.waits or not waiting)
        ]
        view = with_filter_hint(sessions_view(shown, root, clock.utc()))
        if look.show(view, root) and not members and look.is_missing(root):
            click.echo(f"{path_text(root)} does not exist", err=True)


@dataclass(frozen=True, slots=True)
class SessionInfo:
    number: int  # its id, signed; 0 for persistent znodes, which no session owns
    members: tuple[Member, ...]  # in queues; holders first, then waiters, each oldest first
    client: Client
    server: str | None = None  # that it is connected to
    connection: ClientConnection | None = None

    @property
    def holds(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members if member.holds)

    @property
    def waits(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members if not member.holds)


def gather(members: Iterable[Member], connections: ClientConnections) -> list[SessionInfo]:
    """Return all sessions: first those with members in queues, oldest first, then the others by id."""
    owned: dict[int, list[Member]] = {}
    for member in members:
        owned.setdefault(member.session, []).append(member)
    found = []
    for number in owned.keys() | connections.found.keys():
        server, connection = connections.found.get(number, (None, None))
        mine = sorted(
            connections.with_client_states(owned.get(number, ())),
            key=lambda member: (not member.holds, member.token),
        )
        found.append(SessionInfo(number, tuple(mine), connections.client_state(number), server, connection))
    return sorted(found, key=_order)


def _order(session: SessionInfo) -> tuple[bool, int, int]:
    oldest = min((member.token for member in session.members), default=0)
    return not session.members, oldest, session.number & (2**64 - 1)


def sessions_view(sessions: Iterable[SessionInfo], root: str, now: datetime) -> View:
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
        rows=[_entry(session, now) for session in sessions],
        empty_text=f"no session has locks under {path_text(root)}",
    )


def _entry(session: SessionInfo, now: datetime) -> ViewRow:
    first = session.members[0] if session.members else None
    link = session.connection
    is_connected = session.client.is_connected
    ages = [age for member in session.members if (age := views.age_s(member, now)) is not None]
    known = {
        "SESSION": views.session_text(session.number) if session.number else "none",
        "HOLDS": views.first_path_and_count(member.path for member in session.holds),
        "WAITS FOR": views.first_path_and_count(member.path for member in session.waits),
        "OLDEST": views.age_text(max(ages, default=None)),
        "CONNECTED": {
            True: link.address if link else "yes",
            False: "no",
            None: "?" if session.number else None,
        }[is_connected],
        "WHO": first and views.holder_text(first),
        "TIMEOUT": f"{link.timeout_s:g}s" if link and link.timeout_s is not None else None,
        "SERVER": session.server,
        "SILENT": views.silence_text(session.client) if session.number else None,
    }
    data: dict[str, Json] = {
        "session": views.session_text(session.number),
        "host": first.host if first else None,
        "pid": first.pid if first else None,
        "holds": [views.member_json(member, now) for member in session.holds],
        "waits": [views.member_json(member, now) for member in session.waits],
        "connected": is_connected,
        "address": printable(link.address) if link else None,
        "server": session.server,
        "timeout_s": link.timeout_s if link else None,
        **views.client_json(session.client),
        "connected_since": views.iso_time(server_time(link.opened_ms or 0)) if link else None,
    }
    return ViewRow(views.member_cells(first, now) | known, data, views.process_cells(first, "PROCESS"))

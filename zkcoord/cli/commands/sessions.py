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
from zkcoord.cli.common.columns import Column, Kind, Priority
from zkcoord.cli.common.connect import check_znodes
from zkcoord.cli.common.filters import naming_filters
from zkcoord.cli.common.liveness import Connection, Connections
from zkcoord.cli.common.look import reading
from zkcoord.cli.common.options import Settings, common_options, root_argument
from zkcoord.cli.common.views import Entry, Json, View, path_text


@click.command()
@root_argument
@click.option("--holding", is_flag=True, help="Only sessions that hold a lock.")
@click.option("--waiting", is_flag=True, help="Only sessions that wait for a lock.")
@common_options
@click.pass_obj
def sessions(settings: Settings, root: str, holding: bool, waiting: bool) -> None:
    """
    Show the connected clients and their locks under ROOT.

    \b
      zkcoord sessions
      zkcoord sessions /app --waiting --json

    ROOT is "/" by default. Name all servers in --hosts: each one knows only its own clients. It must allow cons in
    4lw.commands.whitelist, or run its admin server. CONNECTED is "?" if no server could tell.
    """
    check_znodes(settings)
    check_hosts(settings.hosts)
    with reading(settings) as look:
        found = iter_queues(look.client, root, look.deadline, look.unreadable)
        members = [member for queue, _limit in found for member in queue]
        # Only after reading the members, so that a client that has just connected is not shown as gone.
        look.ask_clients()
        shown = [
            session
            for session in gather(members, look.connections)
            if (session.holds or not holding) and (session.waits or not waiting)
        ]
        view = naming_filters(sessions_view(shown, root, clock.utc()))
        if look.show(view, root) and not members and look.is_missing(root):
            click.echo(f"{path_text(root)} does not exist", err=True)


@dataclass(frozen=True, slots=True)
class Session:
    number: int  # its id, signed; 0 for persistent znodes, which no session owns
    members: tuple[Member, ...]  # in queues; holders first, then waiters, each oldest first
    client: Client
    server: str | None = None  # that it is connected to
    connection: Connection | None = None

    @property
    def holds(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members if member.holds)

    @property
    def waits(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members if not member.holds)


def gather(members: Iterable[Member], connections: Connections) -> list[Session]:
    """Return all sessions: first those with members in queues, oldest first, then the others by id."""
    owned: dict[int, list[Member]] = {}
    for member in members:
        owned.setdefault(member.session, []).append(member)
    found = []
    for number in owned.keys() | connections.found.keys():
        server, connection = connections.found.get(number, (None, None))
        mine = sorted(
            connections.seen(owned.get(number, ())), key=lambda member: (not member.holds, member.token)
        )
        found.append(Session(number, tuple(mine), connections.client(number), server, connection))
    return sorted(found, key=_order)


def _order(session: Session) -> tuple[bool, int, int]:
    oldest = min((member.token for member in session.members), default=0)
    return not session.members, oldest, session.number & (2**64 - 1)


def sessions_view(sessions: Iterable[Session], root: str, now: datetime) -> View:
    return View(
        title=f"connected clients, and sessions with locks under {path_text(root)}",
        columns=(
            Column("SESSION", Kind.WHOLE),
            Column("PROCESS", Kind.PROCESS),
            Column("HOLDS", Kind.PATH),
            Column("WAITS FOR", Kind.PATH, Priority.IMPORTANT),
            Column("SILENT", Kind.LIVENESS, Priority.USEFUL),
            Column("OLDEST", Kind.WHOLE, Priority.DETAIL),
            Column("CONNECTED", priority=Priority.DETAIL),
            Column("LABEL", priority=Priority.DETAIL),
            Column("TIMEOUT", Kind.WHOLE, Priority.DETAIL),
            Column("SERVER", priority=Priority.DETAIL),
        ),
        plain=(
            *("SESSION", "HOST", "PID", "HOLDS", "WAITS FOR", "OLDEST", "CONNECTED"),
            *("WHO", "TIMEOUT", "SERVER", "SILENT"),
        ),
        entries=[_entry(session, now) for session in sessions],
        empty=f"no session has locks under {path_text(root)}",
    )


def _entry(session: Session, now: datetime) -> Entry:
    first = session.members[0] if session.members else None
    link = session.connection
    is_connected = session.client.is_connected
    ages = [age for member in session.members if (age := views.age_s(member, now)) is not None]
    known = {
        "SESSION": views.session_text(session.number) if session.number else "none",
        "HOLDS": views.first_path(member.path for member in session.holds),
        "WAITS FOR": views.first_path(member.path for member in session.waits),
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
        "holds": [views.member_object(member, now) for member in session.holds],
        "waits": [views.member_object(member, now) for member in session.waits],
        "connected": is_connected,
        "address": printable(link.address) if link else None,
        "server": session.server,
        "timeout_s": link.timeout_s if link else None,
        **views.client_object(session.client),
        "connected_since": views.iso(server_time(link.opened_ms or 0)) if link else None,
    }
    return Entry(views.member_cells(first, now) | known, data, views.process_cells(first, "PROCESS"))

"""
`zkcoord history`: shows locks that were broken, revoked or lost. It changes nothing.

To *break* a lock is to take it from its holder. To *revoke* it is to ask the holder to release it.

Each *event* is a JSON object in a znode below ``history`` in zkcoord's state directory (``ZKCOORD_STATE``). It
describes up to three processes, each with fields such as ``host``, ``pid``, ``user`` and ``label``: the lock's
``holder``, the process that caused the event (``by``), and the *successor* that got the lock next (``taken_over_by``).
Any field may be missing or have another type.
"""

from collections.abc import Iterable, Iterator
from typing import TypeGuard

import click
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError, NoNodeError

from zkcoord._lock.members import json_object, printable, text_of, time_of
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.zookeeper.monitoring.notes import state_path
from zkcoord._stores.zookeeper.monitoring.requests import get_data, read_each, reply_of
from zkcoord.cli.common import views
from zkcoord.cli.common.admin import open_zk_admin
from zkcoord.cli.common.columns import Column, ColumnKind, ColumnPriority, ProcessCell
from zkcoord.cli.common.options import CliSettings, common_options, root_argument
from zkcoord.cli.common.views import Json, View, ViewRow, path_text
from zkcoord.errors import ConfigError


@click.command()
@root_argument
@common_options
@click.pass_obj
def history(settings: CliSettings, root: str) -> None:
    """
    Show which locks were broken, revoked or lost.

    Each line says when, by whom and why, and who took the lock over. The newest event comes first.

    \b
      zkcoord history
      zkcoord history /locks/orders --json

    ROOT is "/" by default. The last 1000 events are kept, below ZKCOORD_STATE (by default /zkcoord). If a holder loses
    its session, the event appears once it has connected again. If its process dies, there is an event only for jobs of
    `zkcoord run --slot`.

    Events and the notes of holders are stored inside the chroot, with the ACL of their locks. So programs with
    different ACLs each need their own ZKCOORD_STATE. Locks and jobs do not depend on this data.
    """
    with open_zk_admin(settings) as admin:
        # `show` prints the rows, and then reports on stderr the paths that `read_events` has added to `unreadable`.
        admin.show(history_view(read_events(admin.client, root, admin.deadline, admin.unreadable), root))


def history_view(events: Iterable[ViewRow], root: str) -> View:
    # `columns` are those of the table for people. A column's kind says how a cell is cut, and its priority which
    # columns stay in a narrow terminal. `plain_columns` are the fields of the plain output, which scripts read.
    return View(
        title=f"history of the locks under {path_text(root)}",
        columns=(
            Column("WHEN", ColumnKind.WHOLE),
            Column("WHAT"),
            Column("LOCK", ColumnKind.PATH),
            Column("HOLDER", ColumnKind.PROCESS),
            Column("LABEL", priority=ColumnPriority.DETAIL),
            Column("BY", ColumnKind.PROCESS, ColumnPriority.IMPORTANT),
            Column("USER", priority=ColumnPriority.USEFUL),
            Column("REASON", priority=ColumnPriority.IMPORTANT),
            Column("TAKEN OVER BY", ColumnKind.PROCESS, ColumnPriority.DETAIL),
            Column("TOKEN", ColumnKind.WHOLE, ColumnPriority.DETAIL),
        ),
        plain_columns=("WHEN", "WHAT", "LOCK", "HOLDER", "BY", "REASON", "TAKEN OVER BY", "TOKEN"),
        rows=events,
        empty_text=f"no events of locks under {path_text(root)}",
    )


def is_below(path: object, root: str) -> TypeGuard[str]:
    """Return whether `path`, which can be any value from an event, is a string that names `root` or a path below it."""
    return isinstance(path, str) and f"{path}/".startswith(f"{root.rstrip('/')}/")


def read_events(
    client: KazooClient, root: str, deadline: Deadline, unreadable: list[str]
) -> Iterator[ViewRow]:
    """
    Yield a row for each event of the locks under `root`, newest first.

    The paths of events that this client may not read are appended to `unreadable`. If it may not even list the events,
    `ConfigError` is raised.
    """
    directory = f"{state_path()}/history"
    # The server answers in order, so the listing sees all that was committed before this sync.
    client.sync_async(directory)
    try:
        names = reply_of(client.get_children_async(directory), deadline)
    except NoNodeError:
        return
    except NoAuthError as error:
        raise ConfigError(f"these credentials may not read {directory}: add --auth") from error
    # The names end in sequence numbers, so this puts the newest first.
    paths = [f"{directory}/{name}" for name in sorted(names, reverse=True)]
    seen: set[bytes] = set()
    for event_path, reply in read_each(client, get_data, paths):
        try:
            data, _ = reply_of(reply, deadline)
        except NoNodeError:  # the oldest events are deleted when new ones arrive
            continue
        except NoAuthError:
            unreadable.append(event_path)
            continue
        if data in seen:  # its writer has stored it again after a lost reply
            continue
        seen.add(data)
        fields = json_object(data) or {}
        path = fields.get("path")
        if is_below(path, root):
            yield event_row(path, fields)


def event_row(path: str, fields: dict[str, object]) -> ViewRow:
    """Return the row for an event of the lock at `path`. `fields` is the event's JSON object."""
    event_time = time_of(fields.get("at"))
    token = fields.get("token")
    holder, initiator, successor = (
        _dict_or_empty(fields.get(key)) for key in ("holder", "by", "taken_over_by")
    )
    is_same_process = bool(holder.get("pid")) and _process_cell(successor) == _process_cell(holder)
    # An event is written some time after the loss. The holder may have the lock again by then, after others have had
    # it, so it is not shown as its own successor. A holder that has died cannot be back: a restarted container only has
    # the same host name and pid.
    if is_same_process and _process_text(successor) == _process_text(holder) and fields.get("what") != "died":
        successor = {}
    data: dict[str, Json] = {
        "at": views.iso_time(event_time),
        "what": text_of(fields.get("what")),
        "path": path,
        "holder": _process_text(fields.get("holder")),
        "by": _process_text(fields.get("by")),
        "reason": text_of(fields.get("reason")),
        "taken_over_by": _process_text(successor),
        "token": token if isinstance(token, int) else None,
    }
    # `data` is the row in JSON, and `cells` the row in plain output, by heading. A table shows `cells` too, except
    # where `table_cells` has the heading.
    cells = {name.replace("_", " ").upper(): value for name, value in data.items()}
    cells |= {"WHEN": views.since_text(event_time), "LOCK": path_text(path)}
    # Within one process, only the label, a text that the program gives its lock, tells a successor from the holder.
    successor_label = text_of(successor.get("label")) if is_same_process else None
    # A revoke is stored as "asked back". Without a host, a process's own cell shows its label or user, so LABEL and
    # USER stay empty.
    table_cells = {
        "WHAT": "revoke" if data["what"] == "asked back" else data["what"],
        "HOLDER": _process_cell(holder),
        "LABEL": text_of(holder.get("label")) if holder.get("host") else None,
        "USER": text_of(initiator.get("user")) if initiator.get("host") else None,
        "BY": None
        if _process_cell(initiator) == _process_cell(holder)
        else _process_cell(initiator),  # a holder reports its own loss
        "TAKEN OVER BY": successor_label or _process_cell(successor),
    }
    # The last argument is WHEN without year and seconds, for a table that is too wide.
    return ViewRow(cells, data, table_cells, views.short_times(cells, "WHEN"))


def _dict_or_empty(value: object) -> dict[str, object]:
    """Return an event's description of a process; empty if the value is not a JSON object."""
    return value if isinstance(value, dict) else {}


def _process_cell(process_fields: dict[str, object]) -> ProcessCell | str | None:
    """Return the table cell for a process: its host and pid, or without a host any text that describes it, or None."""
    host = text_of(process_fields.get("host"))
    pid = process_fields.get("pid")
    return ProcessCell(host, pid if isinstance(pid, int) else None) if host else _process_text(process_fields)


def _process_text(process_fields: object) -> str | None:
    """
    Return a text such as "LABEL on HOST:PID" for a process, with the user if it has no label; None if nothing is known.
    """
    if not isinstance(process_fields, dict):
        return None
    name = text_of(process_fields.get("label")) or text_of(process_fields.get("user"))
    host_and_pid = ":".join(
        printable(str(process_fields[key])) for key in ("host", "pid") if process_fields.get(key)
    )
    return " on ".join(part for part in (name, host_and_pid) if part) or None

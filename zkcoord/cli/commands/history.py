"""`zkcoord history`: shows locks that were broken, revoked or lost. It changes nothing."""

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
    with open_zk_admin(settings) as look:
        look.show(history_view(read_events(look.client, root, look.deadline, look.unreadable), root))


def history_view(events: Iterable[ViewRow], root: str) -> View:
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
    return isinstance(path, str) and f"{path}/".startswith(f"{root.rstrip('/')}/")


def read_events(
    client: KazooClient, root: str, deadline: Deadline, unreadable: list[str]
) -> Iterator[ViewRow]:
    """Yield the events of locks under a path, newest first. `unreadable` gets the paths that may not be read."""
    directory = f"{state_path()}/history"
    client.sync_async(directory)
    try:
        names = reply_of(client.get_children_async(directory), deadline)
    except NoNodeError:
        return
    except NoAuthError as error:
        raise ConfigError(f"these credentials may not read {directory}: add --auth") from error
    paths = [f"{directory}/{name}" for name in sorted(names, reverse=True)]
    for name, answer in read_each(client, get_data, paths):
        try:
            data, _ = reply_of(answer, deadline)
        except NoNodeError:  # the oldest events are deleted when new ones arrive
            continue
        except NoAuthError:
            unreadable.append(name)
            continue
        fields = json_object(data) or {}
        path = fields.get("path")
        if is_below(path, root):
            yield entry_of(path, fields)


def entry_of(path: str, fields: dict[str, object]) -> ViewRow:
    at = time_of(fields.get("at"))
    token = fields.get("token")
    holder, by, successor = (_described(fields.get(key)) for key in ("holder", "by", "taken_over_by"))
    is_same_process = bool(holder.get("pid")) and _process(successor) == _process(holder)
    # An event is written some time after the loss. The holder may be back by then, after others have had the lock.
    # One that has died is not: a restarted container only has the same host name and pid.
    if is_same_process and _who(successor) == _who(holder) and fields.get("what") != "died":
        successor = {}
    known: dict[str, Json] = {
        "at": views.iso_time(at),
        "what": text_of(fields.get("what")),
        "path": path,
        "holder": _who(fields.get("holder")),
        "by": _who(fields.get("by")),
        "reason": text_of(fields.get("reason")),
        "taken_over_by": _who(successor),
        "token": token if isinstance(token, int) else None,
    }
    cells = {name.replace("_", " ").upper(): value for name, value in known.items()}
    cells |= {"WHEN": views.since_text(at), "LOCK": path_text(path)}
    # Within one process, only the label tells a successor from the holder.
    next_label = text_of(successor.get("label")) if is_same_process else None
    shown = {
        "WHAT": "revoke" if known["what"] == "asked back" else known["what"],
        "HOLDER": _process(holder),
        "LABEL": text_of(holder.get("label")) if holder.get("host") else None,
        "USER": text_of(by.get("user")) if by.get("host") else None,
        "BY": None if _process(by) == _process(holder) else _process(by),  # a holder reports its own loss
        "TAKEN OVER BY": next_label or _process(successor),
    }
    return ViewRow(cells, known, shown, views.short_times(cells, "WHEN"))


def _described(value: object) -> dict[str, object]:
    return value if isinstance(value, dict) else {}


def _process(who: dict[str, object]) -> ProcessCell | str | None:
    host = text_of(who.get("host"))
    pid = who.get("pid")
    return ProcessCell(host, pid if isinstance(pid, int) else None) if host else _who(who)


def _who(value: object) -> str | None:
    """Return a process's label or user, host and pid."""
    if not isinstance(value, dict):
        return None
    name = text_of(value.get("label")) or text_of(value.get("user"))
    place = ":".join(printable(str(value[key])) for key in ("host", "pid") if value.get(key))
    return " on ".join(part for part in (name, place) if part) or None

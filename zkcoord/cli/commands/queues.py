"""`zkcoord queues`: counts the items of work queues, without listing them. It changes nothing."""

from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass

import click
from kazoo.exceptions import NoAuthError, NoNodeError

from zkcoord._lock.members import json_object
from zkcoord._stores.zookeeper.monitoring.requests import (
    get_data,
    list_children,
    read_each,
    read_nodes,
    reply_if_readable,
    reply_of,
    walk_batches,
)
from zkcoord._stores.zookeeper.monitoring.work_queues import ITEM_DIRECTORIES, is_work_queue, may_have_items
from zkcoord.cli.common.admin import ZkAdmin, open_zk_admin
from zkcoord.cli.common.columns import Column, ColumnKind
from zkcoord.cli.common.options import CliSettings, common_options, root_argument
from zkcoord.cli.common.views import View, ViewRow, path_text
from zkcoord.recipes._work_queue.old_items import parse_old


@click.command()
@root_argument
@common_options
@click.pass_obj
def queues(settings: CliSettings, root: str) -> None:
    """
    List the work queues under ROOT, with their backlogs.

    \b
      zkcoord queues
      zkcoord queues /app --json

    ROOT is "/" by default. ITEMS counts the free, delayed and claimed items, and CLAIMED those that a consumer is
    working on. DEAD counts the dead letters, which `zkcoord dead` shows.

    A count is "-" if you have no permission to read it, or if this release cannot count it in the stored format.
    """
    with open_zk_admin(settings) as look:
        batches = walk_batches(
            look.client, root, look.deadline, look.unreadable, also=lambda _, names: may_have_items(names)
        )
        candidates = ([path for path, names in batch.items() if may_have_items(names)] for batch in batches)
        look.show(
            queues_view((one for some in candidates for one in read_queue_counts(look, some)), root), root
        )


@dataclass(frozen=True, slots=True)
class WorkQueueCounts:
    """The counts of one work queue; None = unknown. The names are the keys of the JSON output."""

    path: str
    items: int | None = None  # as `WorkQueue.size`
    claimed: int | None = None
    dead: int | None = None


def read_queue_counts(look: ZkAdmin, paths: Iterable[str]) -> Iterator[WorkQueueCounts]:
    """Yield the counts for those of the paths that are work queues, in three round trips."""
    versions = {
        path: (json_object(data) or {}).get("v")
        for path, (data, _) in read_nodes(look.client, paths, look.deadline).items()
        if is_work_queue(data)
    }
    # Version 1 has no directories for priorities, and keeps each claim below its item.
    listings = read_each(
        look.client, list_children, [f"{path}/items" for path in versions if versions[path] == 2]
    )
    names = {items: reply_if_readable(answer, look.deadline) or [] for items, answer in listings}
    priorities = {items: [f"{items}/{one}" for one in names[items] if not parse_old(one)] for items in names}
    directories = [f"{path}/{name}" for path in versions for name in sorted(ITEM_DIRECTORIES)]
    counts = _count_children(look, [*directories, *(one for own in priorities.values() for one in own)])
    for path, version in versions.items():
        items = f"{path}/items"
        claims = f"{path}/claims"
        dead = f"{path}/dead"
        if version == 1:
            yield WorkQueueCounts(path, counts.get(items), None, counts.get(dead))
        elif version == 2:
            is_known = counts.keys() >= {items, *priorities[items]}
            unconverted = len(names[items]) - len(priorities[items])
            size = unconverted + sum(counts[one] for one in priorities[items]) if is_known else None
            yield WorkQueueCounts(path, size, counts.get(claims), counts.get(dead))
        else:
            yield WorkQueueCounts(path)


def _count_children(look: ZkAdmin, paths: Iterable[str]) -> dict[str, int]:
    """Return the numbers of children by path, without the znodes that these credentials may not read."""
    counts = {}
    for path, answer in read_each(look.client, get_data, paths, are_small=True):
        try:
            counts[path] = reply_of(answer, look.deadline)[1].numChildren
        except NoNodeError:
            counts[path] = 0
        except NoAuthError:
            look.unreadable.append(path)
    return counts


def queues_view(backlogs: Iterable[WorkQueueCounts], root: str) -> View:
    def line(one: WorkQueueCounts) -> ViewRow:
        cells = {"QUEUE": path_text(one.path), "ITEMS": one.items, "CLAIMED": one.claimed, "DEAD": one.dead}
        return ViewRow(cells, asdict(one))

    return View(
        title=f"work queues under {path_text(root)}",
        columns=(
            Column("QUEUE", ColumnKind.PATH),
            Column("ITEMS", ColumnKind.WHOLE),
            Column("CLAIMED"),
            Column("DEAD", ColumnKind.WHOLE),
        ),
        rows=map(line, backlogs),
        empty_text=f"no work queues under {path_text(root)}",
    )

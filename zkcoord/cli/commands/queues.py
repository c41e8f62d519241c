"""
`zkcoord queues`: counts the items of work queues, without listing them. It changes nothing.

A work queue's znode has three directories. ``items`` has a subdirectory with the items of each priority, ``claims`` has
a znode for each item that a consumer is working on, and ``dead`` has the *dead letters*, the items that have failed too
often. That is version 2 of the format. In version 1, the items are directly in ``items``, and some may remain there
unconverted.
"""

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
    with open_zk_admin(settings) as admin:
        # The walk yields batches of child names by path. It finds the directories of locks, and those that `also`
        # accepts: here, znodes with a child that is named like one of a work queue's directories.
        batches = walk_batches(
            admin.client, root, admin.deadline, admin.unreadable, also=lambda _, names: may_have_items(names)
        )
        candidates = ([path for path, names in batch.items() if may_have_items(names)] for batch in batches)
        admin.show(
            queues_view((counts for paths in candidates for counts in read_queue_counts(admin, paths)), root),
            root,
        )


@dataclass(frozen=True, slots=True)
class WorkQueueCounts:
    """The counts of one work queue; None = unknown. The names are the keys of the JSON output."""

    path: str
    items: int | None = None  # free, delayed and claimed items together
    claimed: int | None = None
    dead: int | None = None


def read_queue_counts(admin: ZkAdmin, paths: Iterable[str]) -> Iterator[WorkQueueCounts]:
    """Yield the counts for each of `paths` that is a work queue. This takes three round trips."""
    versions = {
        path: (json_object(data) or {}).get("v")
        for path, (data, _) in read_nodes(admin.client, paths, admin.deadline).items()
        if is_work_queue(data)
    }
    # Version 1 has no directories for priorities, and keeps each claim below its item.
    listings = read_each(
        admin.client, list_children, [f"{path}/items" for path in versions if versions[path] == 2]
    )
    child_names = {
        items_path: reply_if_readable(reply, admin.deadline) or [] for items_path, reply in listings
    }
    # In version 2, a child of ``items`` is a priority's directory, unless it has the name of an item of version 1.
    priority_paths = {
        items_path: [f"{items_path}/{name}" for name in child_names[items_path] if not parse_old(name)]
        for items_path in child_names
    }
    directories = [f"{path}/{name}" for path in versions for name in sorted(ITEM_DIRECTORIES)]
    counts = _count_children(
        admin,
        [
            *directories,
            *(
                priority_path
                for paths_of_queue in priority_paths.values()
                for priority_path in paths_of_queue
            ),
        ],
    )
    for path, version in versions.items():
        items_path = f"{path}/items"
        claims_path = f"{path}/claims"
        dead_path = f"{path}/dead"
        if version == 1:
            yield WorkQueueCounts(path, counts.get(items_path), None, counts.get(dead_path))
        elif version == 2:
            # `counts` lacks the znodes that this client may not read.
            is_known = counts.keys() >= {items_path, *priority_paths[items_path]}
            unconverted_count = len(child_names[items_path]) - len(priority_paths[items_path])
            size = (
                unconverted_count + sum(counts[priority_path] for priority_path in priority_paths[items_path])
                if is_known
                else None
            )
            yield WorkQueueCounts(path, size, counts.get(claims_path), counts.get(dead_path))
        else:
            yield WorkQueueCounts(path)


def _count_children(admin: ZkAdmin, paths: Iterable[str]) -> dict[str, int]:
    """
    Return the number of children of each znode, by path.

    A missing znode has 0. A znode that this client may not read is left out, and recorded as unreadable.
    """
    counts = {}
    for path, reply in read_each(admin.client, get_data, paths, are_small=True):
        try:
            # The reply is the znode's data and its stat.
            counts[path] = reply_of(reply, admin.deadline)[1].numChildren
        except NoNodeError:
            counts[path] = 0
        except NoAuthError:
            admin.unreadable.append(path)
    return counts


def queues_view(backlogs: Iterable[WorkQueueCounts], root: str) -> View:
    """
    Return the view that `admin.show` prints, as a table or as JSON.

    A row has its cells by heading, and its JSON object. A column's kind says how a cell is cut if the table is too
    wide: a `PATH` keeps its end, and a `WHOLE` cell is never cut.
    """

    def make_row(counts: WorkQueueCounts) -> ViewRow:
        cells = {
            "QUEUE": path_text(counts.path),
            "ITEMS": counts.items,
            "CLAIMED": counts.claimed,
            "DEAD": counts.dead,
        }
        return ViewRow(cells, asdict(counts))

    return View(
        title=f"work queues under {path_text(root)}",
        columns=(
            Column("QUEUE", ColumnKind.PATH),
            Column("ITEMS", ColumnKind.WHOLE),
            Column("CLAIMED"),
            Column("DEAD", ColumnKind.WHOLE),
        ),
        rows=map(make_row, backlogs),
        empty_text=f"no work queues under {path_text(root)}",
    )

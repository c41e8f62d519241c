"""
Finds out which shards of a partitioner have an owner.

A *partitioner* divides some work into a fixed number of *shards*. A process *owns* a shard by holding its lock. A shard
without an owner has no lock in the store, so no listing of locks shows it.

The processes are the partitioner's *members*. Its *record* is a JSON object in the store, which names the kind of
zkcoord object that has written it, and the number of shards.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from zkcoord._lock.members import json_object
from zkcoord._lock.records import MAX_SHARDS, job_lock_path, shard_path
from zkcoord.cli.common.admin import BaseAdmin, recipe_of
from zkcoord.cli.common.views import Json, path_text
from zkcoord.errors import ConfigError, shell_word

#: The maximum number of unowned shards that a message names.
_MAX_NAMED_SHARDS = 5


class ShardOwnership(NamedTuple):
    """The state of the partitioner at `path`: its number of `shards`, and the paths of the `unowned` ones in order."""

    path: str
    shards: int
    unowned: tuple[str, ...]

    @property
    def owned(self) -> int:
        return self.shards - len(self.unowned)

    @property
    def text(self) -> str:
        """A line for operators."""
        counts = f"{path_text(self.path)}: {self.owned} of {self.shards} shards owned"
        if not self.unowned:
            return counts
        if not self.owned:
            return f"{counts}: look at the members' logs; if it is retired: zkcoord forget {shell_word(self.path)}"
        names = ", ".join(path.rpartition("/")[2] for path in self.unowned[:_MAX_NAMED_SHARDS])
        others = (
            f" and {len(self.unowned) - _MAX_NAMED_SHARDS} more"
            if len(self.unowned) > _MAX_NAMED_SHARDS
            else ""
        )
        return f"{counts}; nobody has {names}{others}: look at the members' logs"

    @property
    def data(self) -> dict[str, Json]:
        """The JSON object."""
        return {"path": self.path, "shards": self.shards, "shards_owned": self.owned}


def shard_paths(path: str, shards: int) -> list[str]:
    return [shard_path(path, number) for number in range(shards)]


def read_shard_ownerships(admin: BaseAdmin, paths: Iterable[str]) -> list[ShardOwnership]:
    """Return the state of each path that is a partitioner, sorted by path. Other paths are skipped."""
    counts: dict[str, int] = {}
    with suppress(ConfigError):  # a user of plain locks may have no access to records
        # `read_records` takes the paths of records by the lock to which they belong, and leaves out those that do not
        # exist. A partitioner's record is at its own path, and belongs to the lock at `job_lock_path`.
        for path, data in admin.read_records({job_lock_path(path): [path] for path in paths}).items():
            count = (json_object(data) or {}).get("shards")
            if recipe_of(data) == "partitioner" and isinstance(count, int) and 0 < count <= MAX_SHARDS:
                counts[path] = count
    shards = {path: shard_paths(path, counts[path]) for path in sorted(counts)}
    # A shard counts as owned if its lock has a holder or a waiter.
    owned = admin.locks_in_use([*lock_paths for lock_paths in shards.values()])
    return [
        ShardOwnership(path, len(lock_paths), tuple(shard for shard in lock_paths if shard not in owned))
        for path, lock_paths in shards.items()
    ]

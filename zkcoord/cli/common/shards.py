"""Which shards of a partitioner have an owner. One without is no lock, so no listing of locks shows it."""

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from zkcoord._lock.members import json_object
from zkcoord._lock.records import MAX_SHARDS, job_lock_path, shard_path
from zkcoord.cli.common.admin import BaseAdmin, recipe_of
from zkcoord.cli.common.views import Json, path_text
from zkcoord.errors import ConfigError, shell_word

#: Most shards without an owner that are named.
_NAMED = 5


class ShardOwnership(NamedTuple):
    """A partitioner at one moment. `unowned` has the paths of the shards without an owner, in their order."""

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
        names = ", ".join(path.rpartition("/")[2] for path in self.unowned[:_NAMED])
        more = f" and {len(self.unowned) - _NAMED} more" if len(self.unowned) > _NAMED else ""
        return f"{counts}; nobody has {names}{more}: look at the members' logs"

    @property
    def data(self) -> dict[str, Json]:
        """The JSON object."""
        return {"path": self.path, "shards": self.shards, "shards_owned": self.owned}


def shard_paths(path: str, shards: int) -> list[str]:
    return [shard_path(path, number) for number in range(shards)]


def read_shard_ownerships(look: BaseAdmin, paths: Iterable[str]) -> list[ShardOwnership]:
    """Return the partitioners among some paths."""
    counts: dict[str, int] = {}
    with suppress(ConfigError):  # a user of plain locks may have no access to records
        for path, data in look.read_records({job_lock_path(path): [path] for path in paths}).items():
            count = (json_object(data) or {}).get("shards")
            if recipe_of(data) == "partitioner" and isinstance(count, int) and 0 < count <= MAX_SHARDS:
                counts[path] = count
    shards = {path: shard_paths(path, counts[path]) for path in sorted(counts)}
    owned = look.locks_in_use([*own for own in shards.values()])
    return [
        ShardOwnership(path, len(own), tuple(one for one in own if one not in owned))
        for path, own in shards.items()
    ]

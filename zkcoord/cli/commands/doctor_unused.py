"""Finds the directories of released locks that pile up, because ZooKeeper removes them too slowly or never."""

from collections import Counter
from collections.abc import Iterator, Mapping
from posixpath import commonpath

from zkcoord._core.paths import parent
from zkcoord._lock.members import printable
from zkcoord._stores.zookeeper.monitoring.requests import read_stats
from zkcoord.cli.commands.doctor_rules import Finding
from zkcoord.cli.common.admin import ZkAdmin

#: The default of ``znode.container.maxPerMinute``. The leader looks for empty containers once a minute, so this many
#: can wait even while it keeps up.
_REMOVED_A_MINUTE = 10_000

#: Fewer unused directories are not worth a finding.
_NOTED = 1_000

#: One of so many znodes without children is read. A prime, so that a regular tree does not bias the sample.
_STEP = 17

#: Parts of the tree that the finding names at most.
_NAMED = 3


class UnusedDirectoryCounter:
    """Estimates the unused directories from a walk through the tree: they have had children, and have no data."""

    def __init__(self, look: ZkAdmin, root: str) -> None:
        self._look = look
        self._depth = len(root.rstrip("/").split("/"))
        self._leaves = 0
        self._counts: Counter[str] = Counter()  # by the segment below the root
        self._places: dict[str, str] = {}  # the deepest directory that has all of them

    def add(self, batch: Mapping[str, list[str]]) -> None:
        """Note the children of some znodes."""
        leaves = [path for path, names in batch.items() if not names and path != "/"]
        sample = leaves[-self._leaves % _STEP :: _STEP]
        self._leaves += len(leaves)
        for path, stat in read_stats(self._look.client, sample, self._look.deadline).items():
            if stat.cversion and not (stat.numChildren or stat.dataLength):
                directory = parent(path)
                part = "/".join(directory.split("/")[: self._depth + 1])
                self._counts[part] += _STEP
                self._places[part] = commonpath([directory, self._places.get(part, directory)])

    def findings(self) -> Iterator[Finding]:
        """Report what was counted so far, if that is many."""
        count = self._counts.total()
        if count < _NOTED:
            return
        places = [printable(self._places[part], 1000) for part, _ in self._counts.most_common(_NAMED)]
        yield Finding(
            "warning" if count > _REMOVED_A_MINUTE else "note",
            "unused paths",
            f"about {round(count, -2):,} empty directories of locks take the servers' memory. By default, ZooKeeper"
            f" removes at most {_REMOVED_A_MINUTE / 60:.0f} a second. If their number keeps growing, raise"
            " -Dznode.container.maxPerMinute on all servers, or let keys share paths with stripe(). Those of"
            " kazoo's own locks are never removed: see zkcoord gc",
            ", ".join(places) + ", …" * (len(self._counts) > _NAMED),
        )

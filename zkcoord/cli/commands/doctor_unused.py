"""
The check of `zkcoord doctor` for the directories of released locks, which pile up if ZooKeeper removes them too slowly
or never.

A lock's *directory* is the znode at its path, which has a child for each holder and waiter. ZooKeeper removes an empty
directory only if it was created as a *container* znode.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from posixpath import commonpath

from zkcoord._core.paths import parent
from zkcoord._lock.members import printable
from zkcoord._stores.zookeeper.monitoring.requests import read_stats
from zkcoord.cli.commands.doctor_rules import Finding
from zkcoord.cli.common.admin import ZkAdmin

#: The default of ``znode.container.maxPerMinute``. The leader searches for empty containers once a minute, so this many
#: can exist even while it keeps up.
_MAX_REMOVED_PER_MINUTE = 10_000

#: Fewer unused directories are not worth a finding.
_MIN_REPORTED = 1_000

#: Of this many znodes without children, one is read. A prime, so that a regular tree does not bias the sample.
_SAMPLE_STRIDE = 17

#: The maximum number of subtrees that the finding names.
_MAX_NAMED_SUBTREES = 3


class UnusedDirectoryCounter:
    """
    Estimates the number of unused directories from a walk through the tree.

    A znode counts as an unused directory if it once had children, has none now, and has no data. The counts are kept by
    *subtree*, which is the root or one of its children.
    """

    def __init__(self, admin: ZkAdmin, root: str) -> None:
        self._admin = admin
        self._root_depth = len(root.rstrip("/").split("/"))  # 1 for "/", 2 for "/app", and so on
        self._leaf_count = 0  # the number of znodes without children so far
        self._counts: Counter[str] = Counter()  # the estimated unused directories, by subtree
        # By subtree: the deepest znode that is above all unused directories that were sampled there.
        self._common_ancestors: dict[str, str] = {}

    def add(self, batch: Mapping[str, list[str]]) -> None:
        """Read and count a sample of a batch of the walk, which has the names of the children by path."""
        leaves = [path for path, names in batch.items() if not names and path != "/"]
        # The offset continues the stride of the previous batches.
        sample = leaves[-self._leaf_count % _SAMPLE_STRIDE :: _SAMPLE_STRIDE]
        self._leaf_count += len(leaves)
        for path, stat in read_stats(self._admin.client, sample, self._admin.deadline).items():
            # `cversion` counts the changes of a znode's children, so it is 0 if the znode never had any.
            if stat.cversion and not (stat.numChildren or stat.dataLength):
                directory = parent(path)
                subtree = "/".join(directory.split("/")[: self._root_depth + 1])
                # Each sampled znode stands for this many.
                self._counts[subtree] += _SAMPLE_STRIDE
                self._common_ancestors[subtree] = commonpath(
                    [directory, self._common_ancestors.get(subtree, directory)]
                )

    def findings(self) -> Iterator[Finding]:
        """Yield a finding if many unused directories were counted so far."""
        count = self._counts.total()
        if count < _MIN_REPORTED:
            return
        locations = [
            # `printable` escapes control characters, and cuts the path to this many characters.
            printable(self._common_ancestors[subtree], 1000)
            for subtree, _ in self._counts.most_common(_MAX_NAMED_SUBTREES)
        ]
        # The arguments are the level, the name of the check, the text, and where the problem is.
        yield Finding(
            "warning" if count > _MAX_REMOVED_PER_MINUTE else "note",
            "unused paths",
            f"about {round(count, -2):,} empty directories of locks take the servers' memory. By default, ZooKeeper"
            f" removes at most {_MAX_REMOVED_PER_MINUTE / 60:.0f} a second. If their number keeps growing, raise"
            " -Dznode.container.maxPerMinute on all servers, or let keys share paths with stripe(). Those of"
            " kazoo's own locks are never removed: see zkcoord gc",
            ", ".join(locations) + (", …" if len(self._counts) > _MAX_NAMED_SUBTREES else ""),
        )

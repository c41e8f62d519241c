"""
The check of `zkcoord doctor` for sessions with so many ephemeral znodes that their end could stop the servers.

ZooKeeper logs the end of a session as one record with the paths of all its ephemeral znodes, and no server can read a
record of more than twice ``jute.maxbuffer``. A session's *size* is the number of bytes that its paths take in that
record. The library limits its own sessions in `session.budget`.

The servers' command ``dump`` gives the exact sizes. The sample configurations do not allow it, and it shows the paths
of all ephemeral znodes to any client. Without it, the size is estimated from the znodes under ROOT, and leaves out the
claims of work queues: the ephemeral znodes by which workers hold their items. ROOT is the path that the user has given.

A `Finding` has a level, the name of its check, a text, and optionally what it is about. The levels "note", "warning"
and "fault" are ever more serious.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping

from kazoo.protocol.paths import join

from zkcoord._stores.zookeeper.kazoo.records import full_path
from zkcoord._stores.zookeeper.monitoring.requests import read_stats
from zkcoord._stores.zookeeper.monitoring.work_queues import may_have_items
from zkcoord._stores.zookeeper.session.budget import MAX_LOG_RECORD_BYTES, size_of
from zkcoord.cli.commands.doctor_rules import Finding
from zkcoord.cli.common.admin import ZkAdmin
from zkcoord.cli.common.views import session_text

#: The size at which a session gets a warning. It is less than the default of ``max_ephemeral_bytes``, so that the
#: warning comes before acquires are refused.
_WARNING_BYTES = 1_500_000

#: One znode is read for this many bytes of paths. A prime, so that a regular tree does not bias the sample.
_BYTES_PER_SAMPLE = 2003

#: One session in the reply to ``dump``: its id, and then a line for each path, which begins with a tab.
_SESSION_IN_DUMP = re.compile(r"^0x([0-9a-f]+):\r?\n((?:\t.*\n)*)", re.MULTILINE)


def sizes_in_dump(text: str) -> dict[int, int] | None:
    """Return the size of each session, by id, from the reply to ``dump``; None if the reply is incomplete."""
    sessions_text, end_marker, _ = text.partition("Sessions with Ephemerals")[2].partition(
        "\nConnections dump:"
    )
    if not end_marker:
        return None
    return {
        int(session, 16): size_of(re.findall(r"\t([^\r\n]*)", paths))
        for session, paths in _SESSION_IN_DUMP.findall(sessions_text + "\n")
    }


class SessionSizeEstimator:
    """
    Estimates each session's size from a walk through the tree, for servers that do not allow ``dump``.

    Only a znode's stat names its session, so a sample is read: one znode for each `_BYTES_PER_SAMPLE` of paths. All of
    those bytes are attributed to the session that owns the sampled znode.
    """

    def __init__(self, admin: ZkAdmin, root: str) -> None:
        self._admin = admin
        # Whether the walk may miss ephemeral znodes: those outside the root or chroot, and the claims of work queues.
        self._is_partial = root != "/" or bool(admin.client.chroot)
        self._total_bytes = 0  # the bytes of all paths so far
        self._bytes_by_sampled_path: dict[
            str, int
        ] = {}  # for each sampled path, the bytes that it represents

    def add(self, batch: Mapping[str, list[str]]) -> None:
        """
        Count the paths in a batch of the walk, which has the names of the children by path, and extend the sample.
        """
        for directory, names in batch.items():
            # `may_have_items` says whether a znode with these children may be a work queue with items.
            self._is_partial = self._is_partial or may_have_items(names)
            for name in names:
                path = join(directory, name)
                previous_total = self._total_bytes
                self._total_bytes += size_of([full_path(self._admin.client, path)])
                # Sample the path if it takes the total past a multiple of `_BYTES_PER_SAMPLE`. It then stands for that
                # many bytes for each multiple that it has passed.
                if (
                    steps_crossed := self._total_bytes // _BYTES_PER_SAMPLE
                    - previous_total // _BYTES_PER_SAMPLE
                ):
                    self._bytes_by_sampled_path[path] = steps_crossed * _BYTES_PER_SAMPLE

    def findings(self) -> Iterator[Finding]:
        """Yield a warning for each large session. If there is none but the walk may have missed one, yield a note."""
        warnings = list(check_sessions(self._estimate_sizes()))
        yield from warnings
        if self._is_partial and not warnings:
            yield Finding(
                "note",
                "session size",
                "not checked for znodes outside this path, or for the claims of work queues: allow dump in"
                " 4lw.commands.whitelist, if every client may see the paths of all ephemeral znodes",
            )

    def _estimate_sizes(self) -> dict[int, int]:
        """Return the estimated sizes by session id; empty, without any request, if all paths together are harmless."""
        sizes: Counter[int] = Counter()
        if self._total_bytes >= _WARNING_BYTES:
            for path, stat in read_stats(
                self._admin.client, self._bytes_by_sampled_path, self._admin.deadline
            ).items():
                if stat.ephemeralOwner:
                    sizes[stat.ephemeralOwner] += self._bytes_by_sampled_path[path]
        return sizes


def check_sessions(sizes: Mapping[int, int]) -> Iterator[Finding]:
    """
    Yield a warning for each large session. `sizes` has the bytes by session id.

    A large session is never a fault, since the servers do not report their ``jute.maxbuffer``.
    """
    for session, size in sorted(sizes.items()):
        if size >= _WARNING_BYTES:
            yield Finding(
                "warning",
                "session size",
                f"the paths of its ephemeral znodes take {size / MAX_LOG_RECORD_BYTES:.0%} of the 2 MiB that"
                " a server with the default jute.maxbuffer can read. If a session ends above 100%, the"
                " servers stop and do not start again. Do not kill its process: let it release locks, and"
                " spread them over several sessions, or raise jute.maxbuffer on all servers",
                session_text(session),
            )

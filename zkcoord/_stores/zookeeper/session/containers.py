"""
Warns of data in a container, which the server deletes after its last child.

No stat shows a container, so only the client whose lock has created one can know it.
"""

import re
from collections.abc import Sequence
from typing import Any

from kazoo.protocol.serialization import Create, Delete, SetData

from zkcoord._runtime.log import get_logger
from zkcoord._runtime.rate_limit import RateLimit
from zkcoord._stores.zookeeper.kazoo.records import cause_of
from zkcoord._stores.zookeeper.session import wire
from zkcoord._stores.zookeeper.session.session import Session

log = get_logger("znodes")

#: These recipes need their record only while its znode has children.
_RECORD_OF_CHILDREN = (
    rb'\{"v":\d+,"recipe":'
    rb'"(double-barrier|group|leader-election|partitioner|run-once|striped-lock|work-queue)"'
)

_warnings = RateLimit()


def note_writes(session: Session, operations: Sequence[object], results: Sequence[Any]) -> None:
    """Look at the operations of one answered request, and warn if they have stored data in a container."""
    if not operations or cause_of(results) is not None:
        return
    persistent: set[str] = set()
    for operation in operations:
        if isinstance(operation, Create) and not operation.flags & wire.EPHEMERAL:
            persistent.add(operation.path)
        elif isinstance(operation, Delete):
            persistent.discard(operation.path)
    for path in persistent:
        session.directories.made_persistent(path)
    for operation, result in zip(operations, results, strict=False):
        if isinstance(operation, SetData):
            _warn_if_container(session, operation.path, operation.data, result.czxid)


def _warn_if_container(session: Session, full_path: str, data: bytes | None, czxid: int) -> None:
    """Warn if the znode that has just been set to `data` is a container."""
    if (
        data
        and session.directories.is_container(full_path, czxid)
        and not re.match(_RECORD_OF_CHILDREN, data)
        and _warnings.admit(full_path)
    ):
        hint = (
            "a lock has created this znode, so the server deletes it with its data once it has no children:"
            " create the znode before any lock uses it, or move the data to another path"
        )
        log.warning("znode.data_in_container", path=session.client.unchroot(full_path), hint=hint)

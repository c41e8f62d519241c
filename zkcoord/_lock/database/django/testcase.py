"""
The rules for locks inside a ``TestCase`` of Django, whose own ``atomic`` blocks never commit.

In production, a block that has written under a lock *keeps* it until the commit. In a test, the blocks of the
``TestCase`` do not count, and the program's outermost savepoint replaces the transaction. So a test shows what
production does, with these exceptions, which correct suites need:

- A block without a savepoint keeps no lock, since nothing shows its end.
- An eager task of Celery may run jobs and work items, since a worker would run it in production.
- A work item's ``ack()`` acts at once, since ``on_commit`` never runs.
- The end of a fake store releases the locks that are kept there (`kept.release_kept_locks`).

The transaction is the test's own. So it is not tied to the row of a `SqlLock`, and is not refused for having a snapshot
from before a lock.
"""

import sys
from typing import Any

from zkcoord._runtime.private_names import warn_missing


def count_testcase_blocks(connection: Any) -> int:
    """Return how many of a connection's outer blocks a ``TestCase`` has opened; 0 if the connection is not Django's."""
    blocks = getattr(connection, "atomic_blocks", ())
    try:
        return max((depth for depth, block in enumerate(blocks, 1) if block._from_testcase), default=0)
    except AttributeError:
        warn_missing(
            "django", "Atomic._from_testcase", "distinguish the blocks of a TestCase from the program's"
        )
        return 0


def outermost_user_savepoint(connection: Any) -> str | None:
    """In a ``TestCase``: return the id of the program's outermost savepoint; None if it has none."""
    # The outermost block has no entry in ``savepoint_ids``, and a block without a savepoint has None.
    return next(filter(None, connection.savepoint_ids[count_testcase_blocks(connection) - 1 :]), None)


def is_eager_task() -> bool:
    """Return whether Celery runs the calling task in place of sending it to a worker."""
    task = getattr(sys.modules.get("celery"), "current_task", None)
    return bool(task and task.request.is_eager)

"""
The rules for a ``TestCase`` of Django, whose own ``atomic`` blocks never commit.

Those blocks do not count, and the program's outermost savepoint stands for the transaction. So a test shows what
production does, with these exceptions, which correct suites need:

- A block without a savepoint keeps no lock, since nothing shows its end.
- An eager task of Celery may run jobs and work items, since a worker would run it in production.
- An ``ack()`` acts at once, since ``on_commit`` never runs.
- The end of a fake store releases the locks that are kept there; see `kept.release_kept_locks`.

Nothing is fenced, and no snapshot is refused: the transaction is the test's.
"""

import sys
from typing import Any

from zkcoord._runtime.private_names import warn_missing


def count_testcase_blocks(connection: Any) -> int:
    """Return how many of a connection's outer blocks a ``TestCase`` has opened; 0 for another framework's."""
    blocks = getattr(connection, "atomic_blocks", ())
    try:
        return max((depth for depth, block in enumerate(blocks, 1) if block._from_testcase), default=0)
    except AttributeError:
        warn_missing("django", "Atomic._from_testcase", "tell the blocks of a TestCase from the program's")
        return 0


def outermost_user_savepoint(connection: Any) -> str | None:
    """In a ``TestCase``: return the program's outermost savepoint, if it has one."""
    # The first block has no entry there.
    return next(filter(None, connection.savepoint_ids[count_testcase_blocks(connection) - 1 :]), None)


def is_eager_task() -> bool:
    """Return whether Celery runs the calling task in place of sending it to a worker."""
    task = getattr(sys.modules.get("celery"), "current_task", None)
    return bool(task and task.request.is_eager)

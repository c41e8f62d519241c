"""`hold_until_commit` on a connection of Django, which is never imported here."""

import sys
from typing import Any

from zkcoord.errors import ConfigError


class DjangoTransaction:
    """
    An ``atomic`` block of a Django connection.

    Outside such a block, Django commits each statement, and ``connection.rollback()`` would come too late.
    """

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._atomic: Any = None

    def check_idle(self) -> None:
        connection = self._connection
        if any(not block._from_testcase for block in connection.atomic_blocks):
            raise ConfigError(
                "an atomic block is open already, and may have read data before the lock was acquired: use"
                " hold_until_commit() outside of it; for a view under ATOMIC_REQUESTS add"
                " @transaction.non_atomic_requests"
            )
        # The blocks that are left are those of a TestCase, which turns autocommit off.
        if not (connection.commit_on_exit if connection.atomic_blocks else connection.get_autocommit()):
            raise ConfigError(
                "Django's autocommit is off, so its atomic blocks do not commit: leave AUTOCOMMIT on in DATABASES"
            )

    def begin(self) -> None:
        atomic = sys.modules["django.db.transaction"].atomic(self._connection.alias, durable=True)
        atomic.__enter__()
        self._atomic = atomic

    def commit(self) -> None:
        atomic, self._atomic = self._atomic, None
        atomic.__exit__(None, None, None)

    def rollback(self) -> None:
        if self._atomic is not None:  # else a failed commit has already rolled back
            self._connection.set_rollback(True)
            self.commit()

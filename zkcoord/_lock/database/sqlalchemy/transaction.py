"""`Transaction`: the `Keeper` of a session of SQLAlchemy, which is never imported here. Any thread may end it."""

import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from threading import current_thread
from typing import Any
from weakref import ref

from zkcoord._core.status import LossReason
from zkcoord._lock.database import waits
from zkcoord._lock.database.connections import await_in_greenlet
from zkcoord._lock.database.kept import Keeper
from zkcoord._lock.database.sqlalchemy.idleness import Idleness
from zkcoord._lock.database.sqlalchemy.marks import Mark
from zkcoord._lock.database.sqlalchemy.sessions import blocks_file_of, flush_all, will_commit, would_flush
from zkcoord._lock.database.sqlalchemy.statements import UNSEEN, Statements
from zkcoord._lock.database.tied import Tied
from zkcoord._lock.identity import running_task
from zkcoord._lock.shared_thread import Request, current_request
from zkcoord._runtime.loops import off_loop
from zkcoord.errors import GrantLostError

#: Where a session has the `Transaction` that was last used under a lock.
KEY = "_zkcoord_transaction"

#: How many a transaction remembers while it keeps no lock. One that only reads may never end.
_MOST_REQUESTS = 100

_STAYS = "{{}} stays held until the commit, rollback or close of the session that has changed something under it ({})"


class Transaction(Keeper):
    """A session's outermost transaction, from its first use under a lock. It keeps no object of SQLAlchemy alive."""

    stays = ""  # the first lock sets it
    against_deadlock = (
        "commit inside the lock; or take locks in a fixed order and before other writes, and end each session"
    )
    needs = (
        "a session has changed something under this lock and needs it until its commit: roll the session back"
    )
    fills = (
        "{} locks stay held until the commit of the session that has changed something under them: commit more often,"
        " or use one lock for the whole batch"
    )
    leaves_thread = True

    def __init__(self, root: Any) -> None:
        super().__init__()
        self._root = ref(root, lambda _: self.drop())
        self._requests: set[Request] = set()
        self._statements: dict[int, Statements] = {}  # by the id of their connection
        self._idleness = Idleness()
        self._failed: Tied | None = None  # a grant under which an error was raised
        root.commit = partial(self._commit, root.commit)
        root.prepare = partial(self._commit, root.prepare)
        root.close = partial(self._close, root.close)

    @classmethod
    def of(cls, root: Any) -> "Transaction":
        found: Transaction | None = vars(root.session).get(KEY)
        if found is None or found._root() is not root:
            found = vars(root.session)[KEY] = cls(root)
        return found

    def note_use(self, mark: Mark | None, connection: Any) -> None:
        if len(self._requests) > _MOST_REQUESTS and not self.kept:
            self._requests.clear()
        self._requests.add(current_request())
        self._idleness.touch()
        if connection is not None:
            if id(connection) not in self._statements:
                self._statements[id(connection)] = Statements(connection, self, self._idleness)
            self._statements[id(connection)].expect(mark)

    # --- its locks

    def _has_caller(self) -> bool:
        return current_request() in self._requests

    def keep(self, grant: Tied, mark: Mark, session: Any) -> None:
        """Keep the lock of a grant under which the session was used, if that has changed something."""
        if not self.find(grant._hold):
            has_written = any(one.has_written(mark) for one in list(self._statements.values()))
            if self.is_over or (not has_written and session._is_clean()) or not will_commit(session):
                return
            if not (has_written or self.kept or self.lost or would_flush(session)):
                return
            if grant._hold.loss():
                seen = [
                    savepoint for one in list(self._statements.values()) for savepoint in one.savepoints()
                ]
                self.note_loss(grant, [UNSEEN, *seen])
                return
            self.stays = self.stays or _STAYS.format(_describe(session).replace("{", "{{").replace("}", "}}"))
            self.share(grant)
        self._requests.add(mark.trail.request)
        if session.get_transaction() is not self._root():  # another thread has just ended it
            self.drop()
        elif mark.has_raised():
            self._failed = grant
            self._idleness.watch(self.hidden, super().end)

    def _needs(self, grant: Tied) -> bool:
        """A write to the lock's SQLite file stops the renewals, but also keeps the next holder out."""
        hold, root = grant._hold, self._root()
        is_in_time = any(one.first_write_at < hold.deadline for one in self._statements.values())
        return not (
            root and is_in_time and hold.loss() is LossReason.DEADLINE and blocks_file_of(grant, root.session)
        )

    # --- its end

    def _commit(self, commit: Callable[..., None], /, *arguments: Any, **keywords: Any) -> None:
        root: Any = self._root()
        with self._idleness.use():
            if self._idleness.is_abandoned and self._failed:
                detail = f"it was not used for {waits.WAIT_S:.0f} s: roll it back"
                raise GrantLostError(self._failed.path, self._failed._hold.token, "abandoned", detail)
            if not (self.kept or self.lost):
                return commit(*arguments, **keywords)
            self.check()  # first too, or the flush would block the rows of the next holder
            event = sys.modules["sqlalchemy"].event
            # As the last listener, so that the others see the pending objects.
            event.listen(root.session, "before_commit", self._check_commit)
            try:
                return commit(*arguments, **keywords)
            except BaseException as error:
                waits.explain_wait(error, self)
                if not root.is_active:  # it has rolled back
                    self.end()
                raise
            finally:
                event.remove(root.session, "before_commit", self._check_commit)

    def _check_commit(self, session: Any) -> None:
        if not self.is_over:  # else a listener has begun the next transaction
            flush_all(session)  # may take long
            for one in self._statements.values():
                one.limit_waits()  # deferred constraints wait for rows
            self.check()

    def _close(self, close: Callable[..., None], /, *arguments: Any, **keywords: Any) -> None:
        root = self._root()
        for name in ("commit", "prepare", "close"):
            vars(root).pop(name, None)
        with ExitStack() as steps:  # in reverse order, and each even if another is interrupted
            steps.callback(self.end)
            steps.callback(close, *arguments, **keywords)
            for one in self._statements.values():
                one.restore_waits()

    def drop(self) -> None:
        self._idleness.end()
        super().drop()

    def end(self) -> None:
        """Release its locks. An ``AsyncSession`` awaits that."""
        if self.kept and running_task() and "greenlet" in sys.modules:
            is_blocking = sys.modules["sqlalchemy.exc"].MissingGreenlet  # a plain session in a coroutine
            with suppress(is_blocking), closing(off_loop(super().end)) as ending:
                return await_in_greenlet(ending)
        super().end()


def _describe(session: Any) -> str:
    task = running_task()
    user = f"task {found.get_name()}" if task and (found := task()) else f"thread {current_thread().name}"
    return f"{type(session).__name__} at {id(session):#x}, in {user}"

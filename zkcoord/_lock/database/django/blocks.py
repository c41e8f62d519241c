"""
The ``atomic`` blocks of Django, which is never imported here, and their end.

Django has no hook before a commit or after a rollback, and drops the ``on_commit`` callbacks of a savepoint that is
rolled back. So `CommitHook` wraps the public methods by which ``atomic`` ends a transaction, on that one connection,
until then.
"""

import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Protocol

from zkcoord._lock.database.django.testcase import (
    count_testcase_blocks,
    is_eager_task,
    outermost_user_savepoint,
)
from zkcoord._lock.database.fence import fence_all
from zkcoord._lock.database.transaction_grant import TransactionGrant
from zkcoord._runtime import signals
from zkcoord._runtime.user_code import open_connections

#: Where a connection keeps the `CommitHook` of its transaction.
COMMIT_HOOK_ATTRIBUTE = "zkcoord_ending"

#: What gives back places of reservations, by `Place.key`. Those of one end share a list, in which they note outages.
type PlaceReleases = dict[tuple[str, str, int], Callable[[list[object]], None]]


class LockKeeper(Protocol):
    """Keeps the plain locks of a transaction; see `keeping`."""

    def before_commit(self) -> None: ...
    def explain_error(self, error: BaseException) -> None: ...
    def end(self) -> None: ...
    def end_without_waiting(self) -> None: ...


def is_in_user_atomic_block(connection: Any) -> bool:
    """Return whether an atomic block is open, other than those around a ``TestCase``."""
    blocks = getattr(connection, "atomic_blocks", ())
    return bool(blocks) and len(blocks) > count_testcase_blocks(connection)


def open_blocks() -> list[Any]:
    """
    Return the caller's connections that are inside a block of the program.

    Do not cache them: Django shows each thread, task and greenlet its own.
    """
    return [
        one for one in open_connections() if is_in_user_atomic_block(one) and not one.closed_in_transaction
    ]


def hookable_atomic_blocks() -> list[Any]:
    """As `open_blocks`, but only those whose end `CommitHook` can see."""
    return [one for one in open_blocks() if not count_testcase_blocks(one) or outermost_user_savepoint(one)]


def atomic_blocks_around_work() -> list[Any]:
    """As `open_blocks`, but only those whose rollback would undo a job or work item."""
    return [one for one in open_blocks() if not (count_testcase_blocks(one) and is_eager_task())]


def pending_place_releases(*, is_to_add: bool) -> list[PlaceReleases]:
    """Return the `CommitHook.place_releases` of the caller's blocks. Unless it `is_to_add` one, no block gets an
    `CommitHook`."""
    return [
        CommitHook.of(one).place_releases
        for one in hookable_atomic_blocks()
        if is_to_add or COMMIT_HOOK_ATTRIBUTE in vars(one)
    ]


def names_sqlite_file(settings: dict[str, Any], file: str) -> bool:
    """Return whether an entry of ``DATABASES`` names this SQLite file."""
    with suppress(OSError):
        return os.path.samefile(file, str(settings["NAME"]).removeprefix("file:").partition("?")[0])
    return False


class CommitHook:
    """
    Checks the grants of a transaction before its commit, and releases them at its end.

    A ``TestCase`` never commits. There, the program's outermost savepoint stands for the transaction.

    Attributes:
        paths: those of the grants.
        block: what keeps the plain locks of the transaction.
        releases: called after the end.
    """

    def __init__(self, connection: Any) -> None:
        self.paths: set[str] = set()
        self.lock_keeper: LockKeeper | None = None
        self.place_releases: PlaceReleases = {}
        self._grants: list[TransactionGrant] = []
        self._connection = connection
        self._savepoint: str | None = None
        wrappers: dict[str, Callable[..., None]] = {"close": self._close}
        if count_testcase_blocks(connection):
            self._savepoint = outermost_user_savepoint(connection)
            wrappers |= {"savepoint_commit": self._commit, "savepoint_rollback": self._roll_back}
        else:
            wrappers |= {"commit": self._commit, "rollback": self._roll_back}
        #: What the connection had in place of our attributes, such as a test's mock; None for the method of its class.
        self._before: dict[str, object] = {COMMIT_HOOK_ATTRIBUTE: None}
        self.wrap(wrappers)
        vars(connection)[COMMIT_HOOK_ATTRIBUTE] = self

    @classmethod
    def of(cls, connection: Any) -> CommitHook:
        """Return that of a connection's open transaction."""
        return vars(connection).get(COMMIT_HOOK_ATTRIBUTE) or cls(connection)

    def wrap(self, wrappers: dict[str, Callable[..., Any]]) -> None:
        """Replace methods of the connection until the end. A wrapper's first argument is the method."""
        connection = self._connection
        own = {name: partial(wrapper, getattr(connection, name)) for name, wrapper in wrappers.items()}
        self._before |= {name: vars(connection).get(name) for name in own}
        vars(connection).update(own)

    def keep(self, grant: TransactionGrant) -> None:
        self._grants.append(grant)
        self.paths.add(grant.path)

    def _is_end(self, savepoint: tuple[str, ...]) -> bool:
        # Inside a block, Django refuses `commit` and `rollback`, and the transaction goes on.
        return savepoint[0] == self._savepoint if savepoint else not self._connection.in_atomic_block

    def _commit(self, commit: Callable[..., None], *savepoint: str) -> None:
        if not self._is_end(savepoint):
            return commit(*savepoint)
        try:
            for grant in self._grants:
                grant.check()
            if self.lock_keeper is not None:
                self.lock_keeper.before_commit()
            if not savepoint:
                fence_all(self._grants, self._connection)
            commit(*savepoint)
        except BaseException as error:
            if self.lock_keeper is not None:
                self.lock_keeper.explain_error(error)
            self._abort(error)
            raise
        finally:
            self._end()

    def _abort(self, error: BaseException) -> None:
        """Roll back. Django does so only after a database's error, and then turns autocommit on, which may commit."""
        connection = self._connection
        try:
            if self._savepoint:
                connection.savepoint_rollback(self._savepoint)
            else:
                connection.rollback()
        except Exception as failure:
            signals.reraise_if_from_handler(failure)
            error.add_note(f"rolling back failed as well: {failure!r}")
            connection.close()

    def _roll_back(self, roll_back: Callable[..., None], *savepoint: str) -> None:
        is_end = self._is_end(savepoint)
        try:
            roll_back(*savepoint)
        finally:
            if is_end:
                self._end()

    def _close(self, close: Callable[[], None]) -> None:
        self._connection.validate_thread_sharing()
        try:
            close()
        finally:
            self._end()

    def _end(self) -> None:
        """Restore the connection's methods, and release the grants and places. Safe to call twice."""
        attributes = vars(self._connection)
        while self._before:
            name, before = self._before.popitem()
            if before is None:
                attributes.pop(name, None)
            else:
                attributes[name] = before
        try:
            if self.lock_keeper is not None:
                self.lock_keeper.end()
            while self._grants:
                self._grants.pop().release()
        finally:
            if self.lock_keeper is not None:  # Ctrl-C may have interrupted a release
                self.lock_keeper.end_without_waiting()
            for grant in self._grants:
                grant._release_without_waiting()
            with ExitStack() as stack:  # each runs, even if another raises
                outages: list[object] = []
                while self.place_releases:
                    stack.callback(self.place_releases.popitem()[1], outages)

"""
Fenced transactions, for asyncio: writes to ZooKeeper that are only applied while the lock is held.

The request is a ``multi`` that first checks that the lock's znodes still exist. The leader executes it in order with
all other changes, including the end of sessions. So a client that has lost the lock cannot write, however late its
request arrives.
"""

from __future__ import annotations

from typing import Any, Self

from kazoo.exceptions import NoNodeError
from kazoo.protocol import serialization

from zkcoord._core.paths import normalize
from zkcoord._core.status import LossReason
from zkcoord._kazoo.records import PASSING, cause_of, full_path
from zkcoord._runtime.checks import check_data, check_version, optional_seconds
from zkcoord._zk_locks.grant_async import AsyncZkGrant
from zkcoord.errors import ConfigError, GrantLostError, TransactionError


class AsyncTransaction:
    """
    Writes to ZooKeeper that are only applied if the grant is still held. Leaving the ``async with`` commits them.

    Paths are relative to the chroot. The methods that add a write return the object itself, so calls can be chained.
    Not for use by several tasks at once.

    Attributes:
        results: one for each operation, in order; empty before the commit.
    """

    def __init__(self, grant: AsyncZkGrant, timeout: float | None) -> None:
        self.results: tuple[Any, ...] = ()
        self._grant = grant
        self._timeout_s = optional_seconds("timeout", timeout)
        self._requests: list[Any] = []
        self._is_sent = False

    async def __aenter__(self) -> Self:
        self._grant.check()
        return self

    async def __aexit__(self, *error: object) -> None:
        if error[0] is None and not self._is_sent:
            await self.commit()

    async def commit(self) -> tuple[Any, ...]:
        """
        Apply all writes, and return their results. Leaving the ``async with`` does this if you have not.

        Raises:
            GrantLostError: the grant was lost; nothing was applied.
            TransactionError: the server rejected an operation; nothing was applied.
            SessionFullError: there is no room for its ephemeral znodes; nothing was applied.
            ConnectionLostError: no answer came; the writes may have been applied.
        """
        self._grant.check()
        self._check_open()
        self._is_sent = True
        request = self.request()
        with self._grant._session.budget.writing(request.operations) as answers:
            answers += await self._grant._ask(request, self._grant._deadline_in(self._timeout_s))
        self.results = self.take(answers)
        return self.results

    def __len__(self) -> int:
        return len(self._requests)

    def create(
        self, path: str, value: bytes = b"", *, ephemeral: bool = False, sequence: bool = False
    ) -> Self:
        """Create a znode, whose parent must exist. The result is the created path."""
        flags = (1 if ephemeral else 0) | (2 if sequence else 0)
        acl = list(self._grant._coordinator.acl)
        self._add(path, serialization.Create, check_data("value", value), acl, flags)
        if sequence and path.endswith("/"):  # its name is only the number
            request = self._requests.pop()
            self._requests.append(request._replace(path=f"{request.path.rstrip('/')}/"))
        return self

    def set_data(self, path: str, value: bytes, version: int = -1) -> Self:
        """Set a znode's data if it has this version; -1 = any. The result is its new stat."""
        return self._add(path, serialization.SetData, check_data("value", value), check_version(version))

    def delete(self, path: str, version: int = -1) -> Self:
        """Delete a znode if it has this version; -1 = any. The result is True."""
        return self._add(path, serialization.Delete, check_version(version))

    def check(self, path: str, version: int = -1) -> Self:
        """Require that a znode exists and has this version; -1 = any. The result is True."""
        return self._add(path, serialization.CheckVersion, check_version(version))

    def request(self) -> serialization.Transaction:
        """Return the request to send."""
        client, nodes = self._grant._session.client, self._grant._hold.nodes
        fence = [serialization.CheckVersion(full_path(client, node.path), -1) for node in nodes]
        return serialization.Transaction([*fence, *self._requests])

    def take(self, answers: list[Any]) -> tuple[Any, ...]:
        """
        Return the results of the operations, in order, from the server's answers to `request`.

        Raise `GrantLostError`, `TransactionError` or `ConfigError` if nothing was applied.
        """
        hold, cause = self._grant._hold, cause_of(answers)
        if cause is None:
            return tuple(answers[len(hold.nodes) :])
        place = answers.index(cause) - len(hold.nodes)
        if place >= 0:
            path = self._grant._session.client.unchroot(self._requests[place].path)
            error = TransactionError(path, place, _why(cause))
            error.is_passing_refusal = isinstance(cause, PASSING)
            raise error from cause
        if isinstance(cause, NoNodeError):
            hold.lose(LossReason.DELETED)
            detail = "nothing was written" if self._requests else ""
            reason = hold.loss() or LossReason.DELETED
            raise GrantLostError(self._grant.path, hold.token, reason.value, detail) from cause
        raise ConfigError(
            "the server does not allow reading the lock's znode, so no grant can be confirmed: its acl must give READ"
            " to these credentials",
            f"{hold.path}: {cause!r}",
        ) from cause

    def _check_open(self) -> None:
        if self._is_sent:
            raise ConfigError("commit() was called before: begin another transaction")

    def _add(self, path: str, operation: Any, *fields: object) -> Self:
        self._check_open()
        full = full_path(self._grant._session.client, "/" if path == "/" else normalize(path))
        self._requests.append(operation(full, *fields))
        return self


def _why(error: Exception) -> str:
    reasons = {
        "NoNodeError": "the znode does not exist, or for a create its parent",
        "NodeExistsError": "the znode already exists",
        "BadVersionError": "the znode has another version",
        "NotEmptyError": "the znode has children",
        "NoAuthError": "these credentials are not allowed to do this",
        "NoChildrenForEphemeralsError": "an ephemeral znode cannot have children",
    }
    name = type(error).__name__
    return f"{name}: {reasons[name]}" if name in reasons else repr(error)

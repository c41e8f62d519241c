"""`TransactionGrant`: what a transaction needs of a grant, for threads or for asyncio."""

from typing import Any, Protocol

from zkcoord._core.status import LossReason
from zkcoord._lock.hold import BackgroundWorker, Hold
from zkcoord._lock.spec import Spec
from zkcoord.errors import GrantLostError
lazy from zkcoord._lock.database.sqlalchemy.acquire_ids import AcquireId


class TransactionGrant(Protocol):
    path: str
    _spec: Spec
    _hold: Hold
    _hold_ref: list[Hold]
    _background_worker: BackgroundWorker
    _may_be_kept: bool
    _writes_at_acquire: dict[Any, int] | None
    _acquire_id: AcquireId | None
    _precedes_orm: bool
    _django_connection: object
    _has_fence: bool

    @property
    def is_released(self) -> bool: ...
    @property
    def _sqlite_file(self) -> str: ...
    def check(self) -> None: ...
    def release(self) -> object: ...
    def _release_without_waiting(self) -> None: ...
    def _fence(self, connection: object) -> None: ...
    def _blocking_grant(self, claim: list[Hold]) -> TransactionGrant: ...
    def _lost_error(self, reason: LossReason) -> GrantLostError: ...

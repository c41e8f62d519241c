"""Lets programs annotate the grant of a ZooKeeper lock as `AsyncGrant`, which was its class in the first release."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any, Self, TypeVar, cast

F = TypeVar("F", bound=Callable[..., object])


def _missing(grant: object, name: str) -> AttributeError:
    return AttributeError(
        f"{type(grant).__name__!r} object has no attribute {name!r}: only grants of ZooKeeper locks have it"
    )


class _Declared:
    """A method that type checkers and mocks find on the class. Objects have it only if their class overrides it."""

    def __init__(self, method: Callable[..., object]) -> None:
        self._method = method

    def __get__(self, grant: object, owner: object = None) -> object:
        if grant is not None:
            raise _missing(grant, self._method.__name__)
        return self._method


def _declared(method: F) -> F:
    return cast("F", _Declared(method))


class _AsyncZkMembers:
    @property
    def name(self) -> str:
        """Only with ZooKeeper; see `AsyncZkGrant`."""
        raise _missing(self, "name")

    @property
    def tokens(self) -> dict[str, int]:
        """Only with ZooKeeper; see `AsyncZkGrant`."""
        raise _missing(self, "tokens")

    @_declared
    async def verify(self, timeout: float | timedelta | None = None) -> None:
        """Only with ZooKeeper; see `AsyncZkGrant`."""
        await self.verify(timeout)

    @_declared
    def on_revoke(self, callback: Callable[[Self], object]) -> Callable[[], None]:
        """Only with ZooKeeper; see `AsyncZkGrant`."""
        return self.on_revoke(callback)

    @_declared
    def transaction(self, timeout: float | timedelta | None = None) -> Any:
        """Only with ZooKeeper; see `AsyncZkGrant`."""
        return self.transaction(timeout)

    @_declared
    def note(self, text: str) -> None:
        """Only with ZooKeeper; see `AsyncZkGrant`."""
        self.note(text)

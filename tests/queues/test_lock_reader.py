"""How locks are followed, against a client made of a dictionary: what no server does at the right moment."""

from __future__ import annotations

from typing import Any

import pytest
from kazoo.exceptions import ConnectionClosedError, NoAuthError, NoNodeError
from kazoo.handlers.threading import KazooTimeoutError
from kazoo.protocol.serialization import GetChildren

from zkcoord._queues.refresh import LockReader
from zkcoord._runtime.deadline import Deadline
from zkcoord.cli.common.look import slots_of
from zkcoord.errors import ConnectionLostError


class Answer:
    def __init__(self, outcome: object) -> None:
        self.outcome = outcome

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        if isinstance(self.outcome, BaseException):
            raise self.outcome
        return self.outcome


class Stat:
    czxid = mzxid = pzxid = 5
    ctime = version = dataLength = 0
    ephemeralOwner = 1


class Client:
    """Lists what the test says: children by path; an exception is what listing gives."""

    def __init__(self, **listings: list[str] | Exception) -> None:
        self.listings: dict[str, list[str] | Exception] = {}
        self.say(**listings)
        self.asked: list[str] = []
        self.data: bytes | Exception = b""

    def say(self, **listings: list[str] | Exception) -> None:
        self.listings |= {"/" + path.replace("_", "/"): listing for path, listing in listings.items()}

    chroot = ""

    def send(self, request: Any) -> Answer:
        answers = [
            self.get_children_async(one.path) if isinstance(one, GetChildren) else self.get_async(one.path)
            for one in request.operations
        ]
        return Answer([answer.outcome for answer in answers])

    def sync_async(self, path: str) -> Answer:
        return Answer(path)

    def get_children_async(self, path: str) -> Answer:
        self.asked.append(path)
        return Answer(self.listings.get(path, NoNodeError()))

    def get_async(self, path: str) -> Answer:
        self.asked.append(path)
        return Answer(self.data if isinstance(self.data, Exception) else (self.data, Stat()))


def refresh(reader: LockReader, client: Client) -> list[str]:
    """Refresh; return what was asked for."""
    client.asked = []
    for _ in reader.refresh(client, Deadline(1.0)):
        continue
    return client.asked


def paths(reader: LockReader) -> set[str]:
    return {row.path for row in reader.table.rows()}


def test_directory_that_vanished_under_the_read_is_followed_when_it_comes_back() -> None:
    client = Client(r=["a"])  # and /r/a is gone when its turn comes
    reader = LockReader("/r", slots_of)
    refresh(reader, client)
    assert set() == paths(reader)

    client.say(r_a=["x-lock-0000000000"])
    refresh(reader, client)

    assert {"/r/a"} == paths(reader)


def test_only_what_has_changed_is_read_again() -> None:
    client = Client(r=["a", "b"], r_a=["x-lock-0000000000"], r_b=[])
    reader = LockReader("/r", slots_of)
    refresh(reader, client)

    assert ["/r", "/r/a", "/r/b"] == refresh(reader, client)
    client.say(r_a=["x-lock-0000000001"])

    assert ["/r", "/r/a", "/r/b", "/r/a", "/r/a/x-lock-0000000001"] == refresh(reader, client)


def test_slots_are_not_listed_if_they_are_those_of_a_job() -> None:
    client = Client(r=["slot-1", "lock"], r_lock=[])
    client.listings["/r/slot-1"] = ["x-lock-0000000000"]
    reader = LockReader("/r", slots_of)
    refresh(reader, client)
    assert ({"/r/slot-1"}, set()) == (paths(reader), reader.directories.with_leaves)

    client.data = b'{"v":1,"recipe":"run-once"}'
    reader = LockReader("/r", slots_of)
    assert "/r/slot-1" not in refresh(reader, client)
    assert "/r/slot-1" not in refresh(reader, client)
    assert {"/r"} <= reader.directories.with_leaves


@pytest.mark.parametrize("error", [KazooTimeoutError(), ConnectionClosedError()])
def test_what_was_listed_before_an_error_is_read_again(error: Exception) -> None:
    client = Client(r=["a", "b"], r_a=["x-lock-0000000000"], r_b=[])
    reader = LockReader("/r", slots_of)
    client.data = error  # all are listed, and no holder can be read
    with pytest.raises(ConnectionLostError):
        refresh(reader, client)

    client.data = b""
    refresh(reader, client)

    assert {"/r/a"} == paths(reader)


def test_error_of_the_client_itself_is_one_of_the_connection() -> None:
    client = Client(r=[])
    reader = LockReader("/r", slots_of)

    def closed(*_: object, **__: object) -> Answer:
        raise ConnectionClosedError("closed")

    client.get_children_async = closed  # type: ignore[method-assign]
    with pytest.raises(ConnectionLostError):
        refresh(reader, client)


def test_directory_is_followed_as_soon_as_it_may_be_read() -> None:
    client = Client(r=["a"], r_a=NoAuthError())
    reader = LockReader("/r", slots_of)
    refresh(reader, client)
    assert ({"/r/a"}, set()) == (reader.directories.unreadable, paths(reader))

    client.say(r_a=["x-lock-0000000000"])
    refresh(reader, client)

    assert (set(), {"/r/a"}) == (reader.directories.unreadable, paths(reader))

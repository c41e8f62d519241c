"""How locks are followed, against a client made of a dictionary: what no server does at the right moment."""

import math
import random
from typing import Any

import pytest
from kazoo.exceptions import ConnectionClosedError, NoAuthError, NoNodeError
from kazoo.handlers.threading import KazooTimeoutError
from kazoo.protocol.serialization import GetChildren

from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.zookeeper.monitoring.refresh import LockReader
from zkcoord.cli.common.admin import slots_of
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


class Hurried(Client):
    """Answers only `left` more requests."""

    left = math.inf

    def send(self, request: Any) -> Answer:
        self.left -= 1
        return super().send(request) if self.left >= 0 else Answer(KazooTimeoutError())

    def hold(self, locks: set[str]) -> None:
        """Have these locks, the directories above them, and nothing else."""
        tree: dict[str, set[str]] = {}
        for lock in locks:
            path = f"{lock}/x-lock-0000000000"
            while path:
                path, _, name = path.rpartition("/")
                tree.setdefault(path, set()).add(name)
        self.listings = {path: sorted(names) for path, names in tree.items()}


def finishes(reader: LockReader, client: Hurried, requests: float) -> bool:
    client.left = requests
    try:
        refresh(reader, client)
    except ConnectionLostError:
        return False
    return True


def test_tree_that_takes_several_timeouts_is_read_in_the_end() -> None:
    client, reader = Hurried(), LockReader("/r", slots_of)
    client.hold({"/r/z/z/z"})
    client.say(r=["a", "z"], r_a=[str(n) for n in range(2500)], **{f"r_a_{n}": [] for n in range(2500)})

    assert [False, False, True] == [finishes(reader, client, 30) for _ in range(3)]
    assert {"/r/z/z/z"} == paths(reader)


@pytest.mark.parametrize("seed", range(5))
def test_no_lock_is_missed_or_kept_wherever_refreshes_time_out(seed: int) -> None:
    rng, client, reader = random.Random(seed), Hurried(), LockReader("/r", slots_of)
    locks: set[str] = set()
    outcomes = set()
    for _ in range(500):
        locks = {lock for lock in sorted(locks) if rng.random() < 0.7}
        locks |= {"/r/" + "/".join(rng.choices("ab", k=rng.randint(1, 4))) for _ in range(rng.randrange(3))}
        client.hold(locks)
        outcomes.add(is_complete := finishes(reader, client, rng.randrange(12)))
        assert not is_complete or locks == paths(reader)
    assert {True, False} == outcomes

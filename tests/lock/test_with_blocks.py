"""Which open grant an exit gives back: one's own, else one of one's owner's, else the only one; each once."""

import threading
from typing import Any

import pytest

from zkcoord import AsyncZkLock
from zkcoord._lock.with_blocks import WithBlock, find_exiting_block


class Lock(AsyncZkLock):
    """A lock that is not acquired; here, any text is a grant."""

    def add(self, grant: str, by: object) -> None:
        entered: dict[Any, WithBlock] = self._entered
        entered[grant] = WithBlock(by)

    def find(self, by: object) -> list[Any]:
        return find_exiting_block(self._entered, by, self._spec.owner is not None)

    def pop(self, grant: Any) -> None:
        self._entered.pop(grant)


@pytest.fixture
def lock() -> Lock:
    return Lock("/a", owner="pool")


def test_ones_own_newest_comes_first(lock: Lock) -> None:
    lock.add("mine", "t1")
    lock.add("mine, newer", "t1")
    lock.add("of another thread of the same owner", "t2")
    assert ["mine, newer"] == lock.find("t1")
    lock.pop("mine, newer")
    assert ["mine"] == lock.find("t1")


def test_who_has_entered_nothing_takes_the_newest_of_its_owner(lock: Lock) -> None:
    lock.add("older", "t1")
    lock.add("newer", "t2")
    assert ["newer"] == lock.find("t4")
    assert ["newer"] == lock.find("t4")  # an interrupt may have kept it from learning of it


def test_nobody_else_takes_what_somebody_is_leaving(lock: Lock) -> None:
    lock.add("older", "t1")
    lock.add("newer", "t2")
    assert ["newer"] == lock.find("t3")
    assert ["older"] == lock.find("t4")
    assert [] == lock.find("t5")
    assert [] == lock.find("t2")


def test_the_only_one_is_anybodys_and_one_of_two_is_not() -> None:
    lock = Lock("/a")
    lock.add("of a thread", "t1")
    assert ["of a thread"] == lock.find("t2")
    lock = Lock("/a")
    lock.add("of a thread", "t1")
    lock.add("of another", "t2")
    assert [] == lock.find("t3")


def test_threads_that_leave_at_once_take_one_each(lock: Lock) -> None:
    count = 200
    for number in range(count):
        lock.add(str(number), "gone")
    found: list[str] = []

    def leave(by: str) -> None:
        for _ in range(count // 4):
            grants = lock.find(by)
            found.extend(grants)
            lock.pop(grants[0])

    threads = [threading.Thread(target=leave, args=(f"t{number}",)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(map(str, range(count))) == sorted(found)

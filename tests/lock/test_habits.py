"""Code written for other libraries' locks fails with an error that says what to write here."""

import asyncio
import inspect
from typing import Any

import pytest

import zkcoord

LOCKS = [
    zkcoord.ZkLock("/a"),
    zkcoord.ZkSemaphore("/a", permits=2),
    zkcoord.ZkMultiLock(["/a", "/b"]),
    zkcoord.ZkReadWriteLock("/a").read,
    zkcoord.AsyncZkLock("/a"),
    zkcoord.AsyncZkSemaphore("/a", permits=2),
    zkcoord.AsyncZkMultiLock(["/a", "/b"]),
    zkcoord.AsyncZkReadWriteLock("/a").write,
]
PAIRS = [zkcoord.ZkReadWriteLock("/a"), zkcoord.AsyncZkReadWriteLock("/a")]


def call(lock: Any, *given: object, **named: object) -> None:
    answer = lock.acquire(*given, **named)
    if inspect.isawaitable(answer):
        asyncio.run(answer)  # type: ignore[arg-type]


@pytest.mark.parametrize("lock", [*LOCKS, *PAIRS], ids=lambda lock: type(lock).__name__)
@pytest.mark.parametrize(
    ("name", "instead"),
    [
        ("release", "grant.release()"),
        ("is_acquired", "check()"),
        ("owned", "check()"),
        ("locked", "queue()"),
        ("contenders", "queue()"),
        ("extend", "is renewed"),
    ],
)
def test_names_of_other_locks_are_missing_with_an_explanation(lock: Any, name: str, instead: str) -> None:
    assert not hasattr(lock, name)
    with pytest.raises(AttributeError) as caught:
        getattr(lock, name)
    assert f"'{repr(lock)[1:].split()[0]}' object has no attribute '{name}': " in str(caught.value)
    assert instead in str(caught.value)


@pytest.mark.parametrize("lock", LOCKS, ids=lambda lock: type(lock).__name__)
@pytest.mark.parametrize(
    ("given", "named", "wrong"),
    [
        ((False,), {}, "False"),
        ((True, 5), {}, "True, 5"),
        ((), {"blocking": False}, "blocking=False"),
        ((), {"blocking_timeout": 3, "timeout": 5}, "blocking_timeout=3"),
    ],
)
def test_arguments_of_other_locks_are_refused_with_an_explanation(
    lock: Any, given: tuple[object, ...], named: dict[str, object], wrong: str
) -> None:
    with pytest.raises(TypeError) as caught:
        call(lock, *given, **named)
    assert str(caught.value).startswith(f"acquire() does not take {wrong}: use acquire(timeout=5.0)")
    assert "try_acquire()" in str(caught.value)


def test_other_missing_names_are_missing_as_ever() -> None:
    with pytest.raises(AttributeError, match=r"^'ZkLock' object has no attribute 'aquire'$"):
        _ = zkcoord.ZkLock("/a").aquire  # type: ignore[attr-defined]


@pytest.mark.parametrize("kind", [zkcoord.ZkSemaphore, zkcoord.AsyncZkSemaphore])
def test_number_of_permits_is_passed_by_name(kind: Any) -> None:
    with pytest.raises(TypeError, match=r"acquire\(permits=3\)"):
        call(kind("/a", permits=4), 3)

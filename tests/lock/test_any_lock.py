"""`Lock` stands in front of the lock of a store, which must see its state."""

import typing
from unittest.mock import Mock

import pytest

import zkcoord
from zkcoord import Lock
from zkcoord._lock.lock import BaseLock


def test_the_inner_lock_gets_each_field_of_the_base_class(monkeypatch):
    defaults = [name for name, value in vars(BaseLock).items() if not hasattr(value, "__get__")]
    fields = {*vars(BaseLock(Mock())), *(name for name in defaults if not name.startswith("__"))}
    shared = {
        name: object() for name in fields - {"_spec", "_entered"}
    }  # an argument, and the outer one's own
    outer, inner = Lock("/a"), Mock()
    vars(outer).update(shared)
    monkeypatch.setattr(outer, "_maker", lambda _: lambda *_: inner)

    outer.acquire()

    assert {"_waiting", "_answer_by"} < shared.keys()
    assert shared == {name: getattr(inner, name) for name in shared}


@pytest.mark.parametrize(
    "method", [zkcoord.Lock.acquire, zkcoord.AsyncLock.try_acquire, zkcoord.ZkLock.__enter__]
)
def test_frameworks_can_read_the_hints_of_a_generic_method(method):
    assert "return" in typing.get_type_hints(method)

"""`Lock` stands in front of the lock of a store, which must see its state."""

from unittest.mock import Mock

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

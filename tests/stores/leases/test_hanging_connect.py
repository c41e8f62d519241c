"""A connect that hangs is logged once, with the store's advice."""

from contextlib import suppress

import pytest

from tests.support.virtual_time.faulty_store import MemoryLock
from zkcoord import ConnectionLostError
from zkcoord._runtime import clock
from zkcoord._stores.memory import DRIVER


@pytest.mark.parametrize(
    ("connect_s", "advice", "count"), [(130, "set it", 1), (130, "", 0), (5, "set it", 0)]
)
def test_a_hanging_connect_is_named_once(connect_s, advice, count, memory, monkeypatch, caplog):
    def connect(_):
        clock.sleep(connect_s)
        raise TimeoutError

    backend = type(DRIVER.backend(memory.url))
    monkeypatch.setattr(backend, "connect", connect)
    monkeypatch.setattr(backend, "connect_timeout_hint", lambda _: advice)
    for _ in range(100):
        with suppress(ConnectionLostError):
            MemoryLock("/a", client=memory.url).acquire(timeout=2)
    warnings = [text for text in caplog.messages if "a connect hangs" in text]
    assert [True] * count == [advice in text for text in warnings]

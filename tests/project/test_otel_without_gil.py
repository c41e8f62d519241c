"""`zkcoord.otel` as a free-threaded build runs it, where threads can take turns within a line."""

import runpy
from unittest.mock import Mock

from tests.support.checks.section import Section
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import otel
from zkcoord._runtime import mutex


class SlowWait:
    """A wait that lets other threads run after its span has been read."""

    def __init__(self, span):
        self.attributes = {}
        self.granted = 0.0
        self.hold = span
        self.section = Section()

    def __getattribute__(self, name):
        value = super().__getattribute__(name)
        if name == "hold":
            self.section.visit()
        return value


def test_hold_that_two_threads_end_is_reported_once(monkeypatch):
    monkeypatch.setattr(mutex, "HAS_GIL", False)
    module = runpy.run_path(otel.__file__)  # `exclusive` decides when the module is loaded.
    instrumentation = module["Instrumentation"](None, Mock(), Mock(), None)
    span = Mock()
    wait = SlowWait(span)
    hold = Mock(was_idle=False, is_idle=False, loss=lambda: None)

    calls = [in_thread(lambda: instrumentation.ended(wait, hold)) for _ in range(2)]
    for call in calls:
        call.result(PATIENCE_S)

    assert 1 == span.end.call_count
    wait.section.check(visits=2)

"""How often ``zkcoord top`` refreshes, in virtual time."""

import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from zkcoord.cli.top import command


@pytest.mark.parametrize(("cpu_s", "expected"), [(0.5, [0, 1, 3.5, 6]), (0.01, [0, 1, 2, 3])])
def test_refreshes_keep_their_interval_and_take_at_most_a_fifth_of_a_core(
    virtual, monkeypatch, cpu_s, expected
):
    began, starts = virtual.now, []
    live = command.LiveView(Mock(), Mock(), "/app", Mock(), interval=1.0)

    def refresh():
        starts.append(virtual.now - began)
        time.sleep(cpu_s)
        live._screen_data = SimpleNamespace(took_s=cpu_s)
        if len(starts) == len(expected):
            live._closed.set()

    monkeypatch.setattr(live, "_refresh", refresh)
    monkeypatch.setattr(command, "time", SimpleNamespace(thread_time=lambda: len(starts) * cpu_s))

    live._refresh_until_closed()

    assert pytest.approx(expected, abs=0.001) == starts  # the first refresh needs no rest

"""
The caller's timeout is the only one: every recipe, behind a proxy that makes a healthy server slow.

The calls need hardly any processor, so all run at the same time.
"""

import pytest

from tests.support.faults.proxy import FaultProxy
from tests.support.samples.slow_plays import PLAYS, ROUND_TRIP_S, longest_call_s
from tests.support.waiting import PATIENCE_S, ROOM_S, in_thread
from zkcoord import Coordinator, recipes
from zkcoord._runtime.clock import now

pytestmark = [pytest.mark.slow, pytest.mark.timing]


def test_no_recipe_gives_up_early_or_late(server):
    for name in recipes.__all__:  # to import them takes time, too
        getattr(recipes, name)
    with (
        FaultProxy("127.0.0.1", server.port) as proxy,
        Coordinator(proxy.hosts, session_timeout=40) as client,
    ):
        proxy.delay(to_client=ROUND_TRIP_S)
        client.connect(PATIENCE_S)
        calls = {
            (play, timeout): in_thread(longest_call_s, play, f"/{play.__name__}-{timeout}", client, timeout)
            for play in PLAYS
            for timeout in (None, 0.5, 2.5, 4.7, 8.0)
        }
        wrong, ends = {}, now() + 2 * PATIENCE_S
        for (play, timeout), call in calls.items():
            try:
                took_s = call.result(max(0.0, ends - now()))
            except Exception as error:
                wrong[play.__name__, timeout] = repr(error)
            else:
                if timeout is not None and took_s > timeout + PLAYS[play] + ROOM_S:
                    wrong[play.__name__, timeout] = f"took {took_s:.1f} s"
    assert not wrong, "\n".join(f"{case}: {what}" for case, what in wrong.items())

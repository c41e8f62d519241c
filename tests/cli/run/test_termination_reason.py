"""The cause that ``zkcoord run`` names when it has terminated its command for a lost lock."""

from types import SimpleNamespace

import pytest

from zkcoord._core.stalls import STALL_PREFIX
from zkcoord.cli.run.loop import CommandRun


def termination_reason(loss_reason, stall_explanation):
    """Return the message for a loss with this explanation. The store has recovered since."""
    worker = SimpleNamespace(explain_slow_store=lambda: "")
    hold = SimpleNamespace(stall_explanation=stall_explanation, _background_worker=worker)
    grant = SimpleNamespace(path="/a", loss_reason=loss_reason, _hold=hold)
    command_run = SimpleNamespace(_is_time_up=lambda: False)
    return CommandRun._termination_reason(command_run, grant)


@pytest.mark.parametrize("loss_reason", ["expired", "deadline"])
def test_a_slow_store_is_not_reported_as_a_pause(loss_reason):
    assert "/a could not be renewed: a table is locked" == termination_reason(
        loss_reason, "a table is locked"
    )


def test_a_stall_of_the_process_is_reported_as_a_pause():
    assert "zkcoord was paused" in termination_reason("expired", f"{STALL_PREFIX} for 9.0 of the last 10.0 s")

"""What a timer reports after it has failed to read a job's schedule."""

from unittest.mock import Mock

import pytest

from zkcoord import ConfigError, ConnectionLostError
from zkcoord.recipes._jobs.timer import JobTimer, _PendingStart


@pytest.fixture
def job():
    return Mock()


@pytest.fixture
def timer(job):
    """A timer whose poll has met an outage, and then an error of another kind."""
    timer = JobTimer([job])
    fail_poll(timer, ConnectionLostError("the store is away"))
    fail_poll(timer, ConfigError("another recipe uses the path"))
    return timer


def fail_poll(timer, error):
    timer._on_poll_failed(_PendingStart(timer._states[0], is_poll=True), error)


def test_next_outage_gets_its_own_warning(timer, job):
    fail_poll(timer, ConnectionLostError("the store is away again"))
    fail_poll(timer, ConnectionLostError("the store is still away"))

    assert ["scheduler.store_unavailable"] * 2 == [call.args[0] for call in job.warn.call_args_list]


def test_store_that_has_answered_is_not_blamed_for_a_skipped_run(timer):
    assert "more jobs are due than this host can start" == timer._delay_reason(timer._states[0])

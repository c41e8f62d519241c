"""The base of the workers that serve many waiting calls."""

from unittest import mock

import pytest

from tests.support.waiting import wait_until
from zkcoord._runtime.shared_worker import SharedWorker


class IdleWorker(SharedWorker):
    def _serve(self):
        self._wakeup.wait_until(None)


def test_worker_that_two_interrupts_kept_from_starting_is_replaced():
    """It would stay registered, and all later calls would wait for it."""
    purpose = object()
    call = mock.Mock()
    with (
        mock.patch("zkcoord._runtime.shared_worker.spawn", side_effect=KeyboardInterrupt),
        mock.patch.object(IdleWorker, "_end", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        IdleWorker(purpose, "idle").join(mock.Mock())

    assert IdleWorker(purpose, "idle").join(call).has_ended

    replacement = IdleWorker(purpose, "idle")
    assert replacement is replacement.join(call)
    replacement.leave(call)
    wait_until(lambda: replacement.has_ended)

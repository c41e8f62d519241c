"""At a limit of threads, an election goes on, and its leader is told of a loss."""

import signal
import threading

import pytest

from tests.stores.every_store.conftest import hosts_of as hosts_of
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import GrantLostError
from zkcoord._core.status import LossReason
from zkcoord._runtime.callbacks import CallbackExecutor
from zkcoord.recipes import LeaderElection

pytestmark = pytest.mark.servers("embedded")


@pytest.fixture(params=["zookeeper", "redis", "sqlite"])
def election(request, coordinator, hosts_of, path):
    return LeaderElection(
        path, client=coordinator if request.param == "zookeeper" else hosts_of(request.param)
    )


@pytest.fixture
def instead_of_start(election, monkeypatch):
    def replace(function, start=threading.Thread.start):
        monkeypatch.setattr(
            threading.Thread,
            "start",
            lambda one: function() if one._target == election._watch else start(one),
        )

    return replace


def test_candidate_leads_at_a_limit_of_threads(election, instead_of_start):
    def refuse():
        steps.append("refused")
        raise RuntimeError("can't start new thread")

    def lead(term):
        steps.append("led")
        election.stop(0)

    steps = []
    instead_of_start(refuse)
    election.run(lead)

    assert ["refused", "led"] == steps


def test_waiting_leader_is_woken_by_a_loss_without_a_new_thread(election, monkeypatch):
    def refuse(*_):
        raise RuntimeError("can't start new thread")

    with pytest.raises(GrantLostError), election.lead() as term, monkeypatch.context() as patch:  # noqa: PT012
        patch.setattr(
            term.grant, "remaining", lambda: 10 * PATIENCE_S
        )  # the deadline would end the wait, too
        waiting = in_thread(term.lost.wait)
        wait_until(lambda: term.lost._waiting)
        patch.setattr(CallbackExecutor, "run", refuse)
        term.grant._hold.lose(LossReason.DELETED)
        assert waiting.result(PATIENCE_S)


@pytest.mark.parametrize("is_one_shot", [False, True])
def test_error_of_a_signal_handler_still_ends_the_run(election, instead_of_start, is_one_shot):
    def handler(number, _):
        if is_one_shot:
            signal.signal(number, signal.SIG_IGN)
        raise RuntimeError("time is up")

    instead_of_start(lambda: signal.raise_signal(signal.SIGUSR1))
    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(RuntimeError, match="time is up"):
            election.run(lambda term: election.stop(0))
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_error_of_a_signal_handler_is_not_replaced_by_its_context(election, instead_of_start):
    def interrupt():
        try:
            raise OSError("earlier")
        except OSError as error:
            raise KeyError("of the handler") from error

    instead_of_start(interrupt)
    with pytest.raises(KeyError, match="of the handler"):
        election.run(lambda term: election.stop(0))

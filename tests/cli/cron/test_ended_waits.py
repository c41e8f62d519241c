"""A run that a signal ends leaves its job's lock to other hosts, while `zkcoord cron` waits for its other commands."""

import signal
import threading
from contextlib import closing
from unittest.mock import Mock

import pytest

from tests.support.waiting import PATIENCE_S
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.common.signals import Terminated
from zkcoord.cli.common.stores import store_client_for
from zkcoord.cli.cron.runs import RunSignalWaiter
from zkcoord.cli.run.loop import LockHolder, LockOptions
from zkcoord.cli.run.slots import SlotOptions, SlotRun, slot_now

pytestmark = pytest.mark.servers("embedded")


@pytest.fixture(params=["zookeeper", "sqlite"])
def access(request, hosts, tmp_path):
    settings = CliSettings(hosts=hosts if request.param == "zookeeper" else f"sqlite:///{tmp_path}/jobs.db")
    with closing(store_client_for(settings, session_s=30.0, lease_s=30.0)) as access:
        yield access


@pytest.mark.parametrize("wait", [None, 0], ids=["waiting", "trying"])
@pytest.mark.parametrize("moment", ["before the acquire", "after the grant", "with the result"])
def test_lock_that_is_granted_around_the_signal_is_released(access, path, monkeypatch, moment, wait):
    has_ended, threads, grants = threading.Event(), [], []

    def meet_signal(now):
        if now == moment:
            mailbox.post(signal.SIGTERM)
            assert has_ended.wait(PATIENCE_S)

    def acquire(**_):
        threads.append(threading.current_thread())
        meet_signal("before the acquire")
        grants.append(lock.acquire(timeout=PATIENCE_S))
        meet_signal("after the grant")
        if moment == "with the result":
            mailbox.post(signal.SIGTERM)
        return grants[0]

    def cancel():
        if moment == "with the result":
            threads[0].join(PATIENCE_S)
        lock.cancel()

    with closing(RunSignalWaiter()) as mailbox:
        holding = LockHolder(LockOptions(f"{path}/lock", wait=wait, quiet=True), access, mailbox, PATIENCE_S)
        run = SlotRun(holding, None, ["true"], slot_now("yearly"), SlotOptions(), Mock())
        lock = run.job.lock()
        meeting = Mock(wraps=lock, acquire=acquire, try_acquire=acquire, cancel=cancel)
        monkeypatch.setattr(run.job, "lock", lambda *_, **__: meeting)

        with pytest.raises(Terminated):
            run.exit_code()
        has_ended.set()
        threads[0].join(PATIENCE_S)

    assert 1 == len(grants)
    assert () == lock.queue()

"""A loss that the server reports to `transaction`, `verify` or `fence` counts as seen, as that of `check` does."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
from kazoo.protocol.serialization import Transaction

from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import GrantLostError, SqlLock
from zkcoord._core.status import LossReason
from zkcoord.recipes import AsyncRunOnce, RunOnce

pytestmark = pytest.mark.servers("embedded")


def fence_too_late(grant, file):
    with closing(sqlite3.connect(file, isolation_level=None, timeout=PATIENCE_S)) as connection:
        connection.execute("DELETE FROM zkcoord_locks")
        connection.execute("BEGIN")
        grant.fence(connection)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("call", ["transaction", "verify", "fence"])
def test_a_job_that_catches_the_loss_runs_again(make_coordinator, proxy, zk, tmp_path, path, call, is_async):
    file, caught = tmp_path / "locks.db", []
    client = f"sqlite:///{file}" if call == "fence" else make_coordinator(proxy.hosts)

    def break_lock(grant, request):
        with request:
            assert request.wait(PATIENCE_S)
            zk.delete(f"{grant.path}/{grant.name}")

    def refused(grant):
        if call == "fence":
            return fence_too_late(grant, file)
        in_thread(break_lock, grant, proxy.hold(Transaction.type))
        return grant.verify() if call == "verify" else grant.transaction().create(f"{path}-result").commit()

    def work(grant):
        try:
            refused(grant)
        except GrantLostError:
            caught.append(call)

    async def work_async(grant):
        try:
            await refused(grant)
        except GrantLostError, asyncio.CancelledError:  # ZooKeeper's watch may be faster than its reply
            caught.append(call)

    job = (AsyncRunOnce if is_async else RunOnce)(path, client=client)
    with pytest.raises(GrantLostError):
        asyncio.run(job.run(work_async, slot="batch-1")) if is_async else job.run(work, slot="batch-1")

    assert [call] == caught
    assert RunOnce(path, client=client, retry_delay=0).run(repr, slot="batch-1").ran


def test_a_refused_fence_counts_as_seeing_the_loss(tmp_path, path):
    file = tmp_path / "locks.db"
    lock = SqlLock(path, client=f"sqlite:///{file}", lease=600, timeout=PATIENCE_S)
    grant = lock.acquire()
    with pytest.raises(GrantLostError):
        fence_too_late(grant, file)
    grant._hold.lose(LossReason.DELETED)  # as the next renewal would

    assert lock.acquire().release()
    grant.release()

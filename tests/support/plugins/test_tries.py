"""A slow answer fails no try of a test without the mark ``timing``."""

import sqlite3
import threading
from contextlib import closing

import pytest

from zkcoord import ConnectionLostError, SqlLock, ZkLock

LATE_S = 1.5


@pytest.mark.slow
@pytest.mark.servers("embedded")
@pytest.mark.parametrize("is_timing", [False, pytest.param(True, marks=pytest.mark.timing)])
def test_only_a_timing_test_keeps_the_limit(embedded_server, coordinator, path, is_timing):
    lock = ZkLock(path, client=coordinator)
    lock.acquire().release()

    with embedded_server.faults.delay(2 * LATE_S if is_timing else LATE_S, operation="create2", count=1):
        if is_timing:
            with pytest.raises(ConnectionLostError):
                lock.try_acquire()
        else:
            assert lock.try_acquire().release()


@pytest.mark.slow
def test_a_try_outlasts_a_blocked_database(tmp_path):
    lock = SqlLock("/a", client=f"sqlite:///{tmp_path}/locks.db")
    lock.acquire().release()

    with closing(sqlite3.connect(tmp_path / "locks.db", check_same_thread=False)) as other:
        other.execute("BEGIN EXCLUSIVE")
        (timer := threading.Timer(LATE_S, other.rollback)).start()
        try:
            assert lock.try_acquire().release()
        finally:
            timer.join()

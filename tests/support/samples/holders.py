"""Threads that hold and wait for locks, for the commands to look at."""

import threading

from tests.support.faults.sessions import Background, members
from tests.support.waiting import wait_until
from zkcoord import AcquireCancelledError, ZkLock


class Holders:
    """Threads that hold one lock each, and when all do, wait for another."""

    def __init__(self, zk, client, root):
        self._zk, self._client, self._root = zk, client, root
        self._pending, self._threads = [], []
        self._over, self._all_hold = threading.Event(), threading.Event()

    def lock(self, name):
        return ZkLock(f"{self._root}/{name}", client=self._client)

    def hold(self, held, wanted=None):
        second = self.lock(wanted) if wanted else None
        ready = threading.Event()

        def work():
            with self.lock(held):
                ready.set()
                if second is None:
                    self._over.wait(60)
                    return
                self._all_hold.wait(60)
                try:
                    if not self._over.is_set():
                        second.acquire().release()
                except AcquireCancelledError:
                    return

        if second:
            self._pending.append(second)
        self._threads.append(Background(work, name=f"holder of {held}"))
        assert ready.wait(30)

    def wait_for_waiters(self, **counts):
        """Let them wait, so many for each lock."""
        self._all_hold.set()
        for name, count in counts.items():
            path = f"{self._root}/{name}"
            wait_until(lambda path=path, count=count: len(members(self._zk, path)) == count + 1)

    def end(self):
        self._over.set()
        self._all_hold.set()
        for lock in self._pending:
            lock.cancel()
        # Who was about to wait when it was cancelled gets in once those ahead have gone.
        for thread in self._threads:
            thread.result()

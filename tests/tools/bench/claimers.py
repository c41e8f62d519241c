"""The case for a work queue that is mostly empty: threads of one process wait in ``claim``, and items come singly."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import product
from queue import SimpleQueue

from tests.support.waiting import PATIENCE_S
from tests.tools.bench.cases import Case, _summed_up
from zkcoord import AcquireCancelledError, Coordinator
from zkcoord.recipes import WorkQueue

#: The claimers are idle once the process has used less than a tenth of a core for so many seconds.
QUIET_S = 0.05


def wait_until_idle():
    while True:
        before_s = time.process_time()
        time.sleep(QUIET_S)
        if time.process_time() - before_s < QUIET_S / 10:
            return


def cpu_ms_of_items(lab, claimers, items):
    """Return the processor time of each item, from its ``put`` until all claimers wait again."""

    def claim():
        with suppress(AcquireCancelledError):  # the queue is closed
            while True:
                queue.claim().ack()
                done.put(None)

    def one_item():
        before_s = time.process_time()
        queue.put(b"work")
        done.get(timeout=PATIENCE_S)
        wait_until_idle()
        return 1e3 * (time.process_time() - before_s)

    done = SimpleQueue()
    with Coordinator(lab.server.hosts) as client, ThreadPoolExecutor(claimers) as pool:
        with WorkQueue(lab.path(), client=client) as queue:
            threads = [pool.submit(claim) for _ in range(claimers)]
            one_item()  # warms up
            found = [one_item() for _ in range(items)]
        for thread in threads:
            thread.result()
    return found


def idle_claimers(lab, subjects, size):
    return _summed_up(
        {
            f"{subject}, {count} claimers": {"CPU ms an item": cpu_ms_of_items(lab, count, size.cycles // 5)}
            for subject, count in product(subjects, (4, 64))
        }
    )


CASES = {"claimers": Case("a work queue with 4 and with 64 idle claimers", ("zkcoord",), idle_claimers)}

"""`WorkerId` on a store with leases: what a number costs."""

import pytest

from zkcoord._stores.leases.store import LeaseStore
from zkcoord._stores.memory.store import MemoryStore
from zkcoord.recipes import WorkerId


@pytest.mark.parametrize(
    ("count", "running", "reads"),
    [(4096, 1, [32]), (4096, 31, [32]), (4096, 32, [32, 96]), (40, 33, [32, 8]), (8, 1, [8])],
)
def test_a_new_worker_reads_about_as_many_locks_as_there_are_workers(monkeypatch, count, running, reads):
    store = MemoryStore()
    ids = WorkerId("/ids", count=count, client=store.url)
    workers = [ids.acquire() for _ in range(running)]
    held_numbers = LeaseStore.held_numbers
    sizes = []

    def count_reads(self, numbers, limit):
        sizes.append(len(numbers))
        return held_numbers(self, numbers, limit)

    monkeypatch.setattr(LeaseStore, "held_numbers", count_reads)
    workers.append(ids.acquire())
    for worker in workers:
        worker.release()

    assert list(range(running + 1)) == [worker.number for worker in workers]
    assert reads == sizes

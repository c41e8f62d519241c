"""The recipes that read many stats work on a server without multi-reads, too."""

from zkcoord import Coordinator
from zkcoord.recipes import WorkerId, WorkQueue
from zkcoord.server import EmbeddedServer

UNIMPLEMENTED = -6


def test_worker_ids_and_queues_do_without_multi_reads():
    with (
        EmbeddedServer() as server,
        Coordinator(server.hosts) as client,
        WorkQueue("/q", client=client) as queue,
    ):
        refusal, ids = (
            server.faults.fail(UNIMPLEMENTED, operation="multiRead"),
            WorkerId("/ids", count=3, client=client),
        )
        with ids as first, ids as second:
            assert (0, 1) == (first.number, second.number)
        assert (None, None) == (queue.try_claim(), queue.try_claim())
        assert refusal.hits >= 2

"""Fixtures for the pools of a work queue at ``/q``."""

from contextlib import ExitStack

import pytest

from tests.recipes.work_queue.pools import Gate, Running
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator
from zkcoord.recipes import WorkQueue


@pytest.fixture
def producer(server):
    """A queue object with a session of its own. An item that has used up an attempt is dead when this one claims it."""
    with (
        Coordinator(server.hosts, session_timeout=60) as client,
        WorkQueue("/q", client=client, max_attempts=1) as made,
    ):
        yield made


@pytest.fixture
def gate():
    return Gate()


@pytest.fixture(params=["threads", "asyncio"])
def pool_front(request):
    return request.param


@pytest.fixture
def start_pool(pool_front, server, gate):
    """Start a pool with a session of its own."""
    with ExitStack() as stack:

        def start(function, **options):
            client = stack.enter_context(Coordinator(server.hosts, session_timeout=60))
            running = Running(pool_front, client, function, **options)
            stack.callback(running.call.exception, PATIENCE_S)
            stack.callback(running.begin_stop)
            return running

        yield start
        gate.open()

"""No item is acknowledged inside Django's ``atomic``, whose rollback would lose its work."""

import gc
import unittest
from contextlib import ExitStack, suppress

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import transaction
from django.test import TestCase

from tests.support.servers.django_site import database as database
from tests.support.servers.django_site import execute, in_stock
from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError, Coordinator
from zkcoord.recipes import AsyncWorkQueue, WorkQueue


@pytest.fixture
def client(server):
    with Coordinator(server.hosts, session_timeout=60) as made:
        yield made
    gc.collect()  # After an error, async_to_sync leaves its thread to the collector.


def sell():
    execute("INSERT INTO stock VALUES (NULL, 5)")


def in_with(client, work):
    with WorkQueue("/q", client=client) as queue, queue.claim(timeout=PATIENCE_S):
        work()


def by_ack(client, work):
    with WorkQueue("/q", client=client) as queue:
        item = queue.claim(timeout=PATIENCE_S)
        work()
        item.ack()


def in_run(client, work):
    with WorkQueue("/q", client=client) as queue:
        queue.run(lambda _: (work(), queue.stop()))


@async_to_sync
async def in_async_with(client, work):
    async with AsyncWorkQueue("/q", client=client) as queue, await queue.claim(timeout=PATIENCE_S):
        await sync_to_async(work)()


@async_to_sync
async def by_async_ack(client, work):
    async with AsyncWorkQueue("/q", client=client) as queue:
        item = await queue.claim(timeout=PATIENCE_S)
        await sync_to_async(work)()
        await item.ack()


@async_to_sync
async def in_async_run(client, work):
    async def do(_):
        await sync_to_async(work)()
        await queue.stop()

    async with AsyncWorkQueue("/q", client=client) as queue:
        await queue.run(do)


WAYS = {"with": in_with, "ack": by_ack, "async with": in_async_with, "async ack": by_async_ack}
WAYS["async run"] = in_async_run
each_way = pytest.mark.parametrize("way", WAYS)


@each_way
def test_it_is_refused_and_the_item_stays(producer, client, way):
    producer.put(b"work")
    calls = []
    with pytest.raises(ConfigError, match=r"inside an atomic block.*on_commit"), transaction.atomic():
        WAYS[way](client, lambda: calls.append(sell()))
    assert ("ack" in way, [], 1) == (bool(calls), in_stock(), producer.size())

    with producer.claim(timeout=PATIENCE_S), transaction.atomic():  # no attempt was used up
        sell()
    assert ([(5,)], 0) == (in_stock(), producer.size())


def test_threads_of_run_are_outside_the_block_of_their_caller(producer, client):
    producer.put(b"work")
    with suppress(LookupError), transaction.atomic():
        in_run(client, sell)
        raise LookupError
    assert ([(5,)], 0) == (in_stock(), producer.size())


def test_a_block_may_put_claim_give_back_and_acknowledge_after_its_commit(producer, client):
    with WorkQueue("/q", client=client) as queue, transaction.atomic():
        queue.put(b"work")
        queue.claim(timeout=PATIENCE_S).nack(delay=0)
        transaction.on_commit(queue.claim(timeout=PATIENCE_S).ack)
    assert 0 == producer.size()


def in_a_test_case(work):
    class Sales(TestCase):
        def runTest(self):
            work()

    result = unittest.TestResult()
    unittest.TestSuite([Sales()]).run(result)
    assert (1, []) == (result.testsRun, result.errors + result.failures)


@each_way
def test_a_test_case_may_finish_items_outside_the_programs_blocks(producer, client, way):
    producer.put(b"work")
    in_a_test_case(lambda: WAYS[way](client, sell))
    assert 0 == producer.size()


@each_way
def test_a_test_case_refuses_items_inside_the_programs_block(producer, client, way):
    def view():
        with pytest.raises(ConfigError, match="atomic"), transaction.atomic():
            WAYS[way](client, sell)

    producer.put(b"work")
    in_a_test_case(view)
    assert 1 == producer.size()


def test_in_a_test_case_a_block_inside_the_item_acknowledges_it_at_once(producer, client):
    def worker():
        with (
            WorkQueue("/q", client=client) as queue,
            queue.claim(timeout=PATIENCE_S) as item,
            transaction.atomic(),
        ):
            item.ack()
            assert 0 == producer.size()

    producer.put(b"work")
    in_a_test_case(worker)


@pytest.mark.parametrize("way", ["with", "run"])
@pytest.mark.parametrize("trouble", ["none", "rollback", "error after the commit"])
def test_a_block_inside_the_item_acknowledges_it_at_its_commit(producer, client, way, trouble):
    def work(item):
        with transaction.atomic():
            sell()
            item.ack()
            sizes.append(producer.size())
            if trouble == "rollback":
                raise LookupError
        sizes.append(producer.size())
        if trouble != "none":
            raise LookupError

    producer.put(b"work")
    sizes = []
    with WorkQueue("/q", client=client) as queue, suppress(LookupError):
        if way == "run":
            queue.run(lambda item: (queue.stop(), work(item)))
        else:
            with queue.claim(timeout=PATIENCE_S) as item:
                work(item)
    expected = ([1], [], 1) if trouble == "rollback" else ([1, 0], [(5,)], 0)
    assert expected == (sizes, in_stock(), producer.size())


def test_an_item_waits_for_the_commits_of_all_databases(producer):
    producer.put(b"work")
    with producer.claim(timeout=PATIENCE_S) as item, transaction.atomic("manual"):
        with transaction.atomic():
            item.ack()
        assert 1 == producer.size()
    assert 0 == producer.size()


def test_a_block_that_outlasts_the_with_is_refused(producer):
    producer.put(b"work")
    with (
        pytest.raises(ConfigError, match="inside an atomic block"),
        ExitStack() as later,
        producer.claim(timeout=PATIENCE_S),
    ):
        later.enter_context(transaction.atomic())
    assert 1 == producer.size()

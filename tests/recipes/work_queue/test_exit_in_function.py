"""A function's own ``sys.exit(0)`` hands its item back, and a warning says so."""

import asyncio
import signal
import sys

import click
import pytest

from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord.recipes import AsyncWorkQueue


def unfinished(caplog):
    return [one for one in caplog.records if "queue.item_unfinished" in one.getMessage()]


@pytest.mark.parametrize(
    ("ending", "code", "left", "warnings"),
    [(None, 0, 1, 1), (None, None, 1, 1), (None, 3, 1, 0), ("ack", 0, 0, 0), ("nack", 0, 1, 0)],
)
def test_only_an_exit_that_hands_the_item_back_is_logged(
    start_pool, pool_front, producer, caplog, ending, code, left, warnings
):
    def work(item):
        if ending:
            getattr(item, ending)()
        sys.exit(code)

    async def work_async(item):
        if ending:
            await getattr(item, ending)()
        sys.exit(code)

    item_id = producer.put(b"work")
    running = start_pool(work if pool_front == "threads" else work_async, is_raw=True)

    assert code == running.call.exception(PATIENCE_S).code
    assert (left, warnings) == (producer.size(), len(unfinished(caplog)))
    for record in unfinished(caplog):
        assert f"item {item_id} will be done again" in record.getMessage()
        assert ("WARNING", {"path", "item", "error"}) == (record.levelname, set(record.zkcoord_fields))
        with producer.claim(timeout=PATIENCE_S) as item:  # it has used no attempt
            assert item_id == item.id


def test_the_exit_of_a_signal_handler_is_not_blamed_on_the_function(producer, caplog, request):
    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, before))

    async def work(item):
        signal.raise_signal(signal.SIGTERM)

    async def main():
        async with AsyncWorkQueue("/q", client=producer._client) as queue:
            await queue.run(work)

    producer.put(b"work")
    with pytest.raises(SystemExit):
        asyncio.run(main())

    assert (1, []) == (producer.size(), unfinished(caplog))


def test_a_click_command_finishes_its_item_outside_standalone_mode(start_pool, producer, caplog):
    producer.put(b"work")
    start_pool(lambda item: click.Command("send")([], standalone_mode=False))

    wait_until(lambda: not producer.size())
    assert [] == unfinished(caplog)

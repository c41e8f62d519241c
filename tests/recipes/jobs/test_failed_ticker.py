"""A scheduler that cannot go on says so when that happens."""

import asyncio

from zkcoord.recipes import AsyncScheduler, once
from zkcoord.recipes._jobs.pacing import StartThrottle


def test_each_job_reports_the_end_of_its_ticker(memory, monkeypatch, caplog):
    async def work():
        pass

    async def main():
        plain = once("/plain", slot="1s", client=memory.url)(lambda: None)
        async with AsyncScheduler(plain, once("/task", slot="1s", client=memory.url)(work)):
            await asyncio.sleep(1)
            return sorted((record.levelname, record.args[0], record.exc_info[0]) for record in caplog.records)

    monkeypatch.setattr(StartThrottle, "admit", lambda *_: 1 / 0)

    assert [("ERROR", path, ZeroDivisionError) for path in ("/plain", "/task")] == asyncio.run(main())

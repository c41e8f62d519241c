import asyncio

from arq import Retry, create_pool, func
from arq.connections import RedisSettings
from notes import BROKER, is_first, job, note

WORKER = "arq on_arq.Settings"


@job
async def work(context, case, attempt=0):
    context["case"] = case
    if is_first(case, attempt):
        await asyncio.sleep(600 if case == "limit" else 0)
        raise Retry(defer=0.1)


async def after(context):
    note(context["case"], f"queue: try {context['job_try']}")


class Settings:
    functions = func(work, name="retry"), func(work, name="limit", timeout=5)
    redis_settings = RedisSettings.from_dsn(BROKER)
    after_job_end = after
    max_jobs = 1


def send(case):
    async def enqueue():
        async with await create_pool(Settings.redis_settings) as pool:
            await pool.enqueue_job(case, case)

    asyncio.run(enqueue())

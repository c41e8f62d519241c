import asyncio
from typing import Annotated

from notes import BROKER, is_first, job, note
from taskiq import Context, TaskiqDepends, TaskiqMiddleware
from taskiq.exceptions import NoResultError
from taskiq_redis import ListQueueBroker

WORKER = "taskiq worker on_taskiq:broker --workers 1 --max-async-tasks 1"


class Noting(TaskiqMiddleware):
    def post_execute(self, message, result):
        note(message.args[0], f"queue: {result.error and type(result.error).__name__}")


broker = ListQueueBroker(BROKER, socket_timeout=None).with_middlewares(Noting())


@broker.task
@job
async def work(case, context: Annotated[Context, TaskiqDepends()], attempt=0):
    if not is_first(case, attempt):
        return
    match case:
        case "requeue":
            await context.requeue()
        case "reject":
            context.reject()
        case "limit":
            await asyncio.sleep(600)
        case "silent":
            raise NoResultError


def send(case):
    async def kick():
        await work.kicker().with_labels(timeout=5 if case == "limit" else 600).kiq(case)
        await broker.shutdown()

    asyncio.run(kick())

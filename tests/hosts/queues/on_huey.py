import time

from huey import CancelExecution, RedisHuey, RetryTask, signals
from notes import BROKER, is_first, job, note

WORKER = "huey.bin.huey_consumer on_huey.huey --worker-type process --max-delay 0.2"

huey = RedisHuey(url=BROKER)


@huey.task()
@job
def work(case, attempt=0):
    if not is_first(case, attempt):
        return
    match case:
        case "retry":
            raise RetryTask
        case "cancel":
            raise CancelExecution(retry=False)
        case "limit":
            time.sleep(600)
        case "rate":
            for _ in range(3):  # a new period may begin in between
                with huey.rate_limit("mail", limit=1, per=3_600, retry=False):
                    pass


@huey.signal(
    signals.SIGNAL_COMPLETE,
    signals.SIGNAL_RETRYING,
    signals.SIGNAL_CANCELED,
    signals.SIGNAL_TIMEOUT,
    signals.SIGNAL_RATE_LIMITED,
)
def after(signal, task, *_):
    note(task.args[0], f"queue: {signal}")


def send(case):
    work(case, timeout=5 if case == "limit" else None)

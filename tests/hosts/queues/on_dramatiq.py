import time

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from notes import BROKER, is_first, job, note

WORKER = "dramatiq on_dramatiq --processes 1 --threads 1"


class Noting(dramatiq.Middleware):
    def after_process_message(self, broker, message, *, result=None, exception=None):
        note(message.args[0], f"queue: {exception and type(exception).__name__}")


dramatiq.set_broker(broker := RedisBroker(url=BROKER))
broker.add_middleware(Noting())


@dramatiq.actor(min_backoff=100, max_backoff=200)
@job
def work(case, attempt=0):
    if is_first(case, attempt):
        if case == "limit":
            while True:
                time.sleep(0.05)
        raise dramatiq.Retry(delay=100) if case == "retry" else dramatiq.RateLimitExceeded("busy")


def send(case):
    work.send_with_options(args=(case,), time_limit=5_000 if case == "limit" else 600_000)

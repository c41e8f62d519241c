import time

from celery import Celery, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from notes import BROKER, is_first, job, note

WORKER = "celery -A on_celery worker -c 1 --without-mingle --without-gossip"

app = Celery("on_celery", broker=BROKER)


@app.task(bind=True, autoretry_for=(SoftTimeLimitExceeded,), default_retry_delay=0.1)
@job
def work(self, case, attempt=0):
    if not is_first(case, attempt):
        return None
    match case:
        case "retry":
            raise self.retry()
        case "returned":
            return self.retry(throw=False)
        case "limit":
            time.sleep(600)
        case "reject":
            raise Reject(requeue=False)
        case "ignore":
            raise Ignore
        case "replace":
            return self.replace(other.s(case))


@app.task
def other(case):
    note(case, "other task")


@signals.task_postrun.connect(sender=work)
def after(args, state, **_):
    note(args[0], f"queue: {state}")


def send(case):
    work.apply_async([case], soft_time_limit=5 if case == "limit" else None)

import time

from notes import BROKER, is_first, job, note
from redis import Redis
from rq import Queue, Retry, Worker

WORKER = f"rq.cli worker --url {BROKER} --worker-class on_rq.NotingWorker"


@job
def work(case, attempt=0):
    if is_first(case, attempt):
        return Retry(max=1) if case == "returned" else time.sleep(600)


class NotingWorker(Worker):
    def execute_job(self, job, queue):
        super().execute_job(job, queue)
        note(job.args[0], f"queue: {job.get_status().value}")


def send(case):
    options = {"job_timeout": 5, "retry": Retry(max=1)} if case == "limit" else {}
    Queue(connection=Redis.from_url(BROKER)).enqueue(work, case, **options)

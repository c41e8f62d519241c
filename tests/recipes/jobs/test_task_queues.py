"""
Signals of a function to its task queue, under each caller, in virtual time.

Celery is the real one. Other classes stand in under their names, which the long run ``task-queues`` checks.
"""

import asyncio
import sys
from types import SimpleNamespace

import pytest
from celery import Celery
from celery.app.trace import trace_task
from celery.exceptions import Ignore, Reject, Retry, SoftTimeLimitExceeded

from tests.support.virtual_time.virtual_hosts import LEASE_S, NAME, PATH
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.leases.server import LeaseServer
from zkcoord._stores.memory import DRIVER
from zkcoord.recipes import AsyncRunOnce, RunOnce, Scheduler, SlotFailedError, once
from zkcoord.recipes._jobs.jobs import Job

FAILED = """
    arq.worker.Retry arq.worker.RetryJob dramatiq.errors.Retry dramatiq.errors.RateLimitExceeded
    huey.exceptions.RetryTask huey.exceptions.TaskTimeout huey.exceptions.CancelExecution
    huey.exceptions.RateLimitExceeded procrastinate.exceptions.JobAborted rq.timeouts.JobTimeoutException
    taskiq.exceptions.TaskRejectedError
""".split()


def stand_in(full_name, base=Exception):
    module, _, name = full_name.rpartition(".")
    return type(name, (base,), {"__module__": module})


def raising(error):
    def step():
        raise error

    return step


@pytest.fixture
def client(memory):
    return LeaseServer(DRIVER, memory.url_of(), LEASE_S)


@pytest.fixture
def job_of(client):
    """``job_of(*steps)``: a job whose attempts call these in turn. It notes their number, and what `on_end` hears."""

    def make(*steps, caller="once", **options):
        job = SimpleNamespace(attempts=0, ends=[])
        options = {
            "client": client,
            "attempts": 3,
            "on_end": lambda end: job.ends.append(end.outcome),
            **options,
        }

        def plain(*_):
            job.attempts += 1
            return steps[job.attempts - 1]()

        async def task(*_):
            return plain()

        def decorated(function):
            return once(PATH, slot=NAME, **options)(function)

        job.call = {
            "once": lambda: decorated(plain)(),  # noqa: PLW0108 - only `RunOnce` takes some options
            "async once": lambda: asyncio.run(decorated(task)()),
            "RunOnce": lambda: RunOnce(PATH, **options).run(plain, slot=NAME).value,
            "AsyncRunOnce": lambda: asyncio.run(AsyncRunOnce(PATH, **options).run(task, slot=NAME)).value,
        }[caller]
        return job

    return make


each_caller = pytest.mark.parametrize("caller", ["once", "async once", "RunOnce", "AsyncRunOnce"])


@pytest.mark.parametrize(
    ("name", "caller"),
    [*((name, "once") for name in FAILED), (FAILED[0], "async once"), (FAILED[0], "RunOnce")],
)
def test_signal_ends_the_call_at_once_as_one_failed_attempt(job_of, virtual, name, caller):
    kind = type("Own", (stand_in(name),), {})
    job, began = job_of(*[raising(kind)] * 3, caller=caller), virtual.now
    for number in (1, 2, 3):
        assert [] == job.ends
        with pytest.raises(kind):
            job.call()
        assert number == job.attempts
        assert number > 1 or virtual.now < began + 1

    with pytest.raises(SlotFailedError):
        job.call()
    assert (3, ["failed"]) == (job.attempts, job.ends)


@each_caller
def test_returned_retry_leaves_the_slot_to_the_next_delivery(job_of, client, caller):
    retry = stand_in("rq.job.Retry", object)()
    job = job_of(lambda: retry, lambda: "imported", caller=caller)

    assert retry is job.call()
    assert ["Retry"] == [run.error for run in Job(PATH, client).read_history(Deadline(5)).runs]
    assert ("imported", None) == (job.call(), job.call())
    assert (2, ["done"]) == (job.attempts, job.ends)


def test_returned_retry_does_not_wait_for_min_hold(job_of, virtual):
    began = virtual.now
    job_of(stand_in("rq.job.Retry", object), caller="RunOnce", min_hold=60).call()
    assert virtual.now < began + 1


@pytest.mark.parametrize("name", ["shop.huey.RetryTask", "hueys.RetryTask", "huey.exceptions.TaskException"])
def test_another_class_is_an_ordinary_error(job_of, name):
    assert "sent" == job_of(raising(stand_in(name)), lambda: "sent").call()


@pytest.mark.parametrize("name", ["shop.Retry", "huey.exceptions.RetryTask"])
def test_another_returned_object_is_an_ordinary_result(job_of, name):
    job = job_of(stand_in(name))
    job.call()
    assert ["done"] == job.ends


@each_caller
def test_no_result_is_not_repeated_and_not_done(job_of, caller):
    kind = stand_in("taskiq.exceptions.NoResultError")
    job = job_of(raising(kind), caller=caller)

    with pytest.raises(kind):
        job.call()
    with pytest.raises(SlotFailedError, match="return, and raise this outside"):
        job.call()
    assert (1, ["failed"]) == (job.attempts, job.ends)


def test_no_result_from_requeue_is_one_failed_attempt(job_of):
    module = {"__name__": "taskiq.context", "kind": stand_in("taskiq.exceptions.NoResultError")}
    exec("class Context:\n def requeue(self): raise kind", module)
    job = job_of(module["Context"]().requeue, lambda: "sent")

    with pytest.raises(module["kind"]):
        job.call()
    assert ("sent", ["done"]) == (job.call(), job.ends)


def test_under_a_scheduler_they_are_ordinary_errors(client, virtual):
    kinds, ends = [stand_in(FAILED[0]), stand_in("taskiq.exceptions.NoResultError")], []

    @once(PATH, slot="0 * * * *", client=client, on_end=ends.append)
    def job():
        if kinds:
            raise kinds.pop()

    virtual.sleep(3_500)
    with Scheduler(job):
        virtual.sleep(200)
    assert [("done", 3)] == [(end.outcome, end.attempt) for end in ends]


def test_no_queue_is_imported(job_of, monkeypatch):
    monkeypatch.delitem(sys.modules, "celery")
    assert "sent" == job_of(raising(Ignore), lambda: "sent").call()
    assert "celery" not in sys.modules


# --- Celery


@pytest.fixture
def celery(monkeypatch):
    """``deliver(job)`` runs the job in `task` as a worker does, and returns the state. `sent` has the messages."""
    app = Celery("shop", set_as_current=False)
    found = SimpleNamespace(app=app, sent=[])
    monkeypatch.setattr(app.Task, "apply_async", lambda task, *_, **__: found.sent.append(task.name))

    @app.task(bind=True, name="task", shared=False, lazy=False)
    def task(self):
        return found.job.call()

    @app.task(bind=True, name="other", shared=False, lazy=False)
    def other(self):
        raise self.retry()

    def deliver(job):
        found.job = job
        info = trace_task(task, "id", (), {}, {"id": "id", "delivery_info": {}}, app=app).info
        return info.state if info else "SUCCESS"

    vars(found).update(task=task, other=other, deliver=deliver)
    return found


@pytest.mark.parametrize("caller", ["once", "async once"])
@pytest.mark.parametrize(
    ("step", "state", "sent"),
    [
        (lambda task: task.retry(countdown=60), "RETRY", ["task"]),
        (lambda task: task.retry(throw=False), "SUCCESS", ["task"]),
        (lambda task: raising(Reject)(), "REJECTED", []),
        (lambda task: raising(SoftTimeLimitExceeded)(), "FAILURE", []),
    ],
    ids=["retry", "returned", "reject", "limit"],
)
def test_celery_gets_its_signal_and_the_next_delivery_does_the_work(
    job_of, celery, caller, step, state, sent
):
    job = job_of(lambda: step(celery.task), lambda: None, caller=caller)

    assert (state, sent, 1, []) == (celery.deliver(job), celery.sent, job.attempts, job.ends)
    assert ("SUCCESS", 2, ["done"]) == (celery.deliver(job), job.attempts, job.ends)


def test_eager_task_that_polls_gets_one_attempt_for_each_delivery(job_of, celery):
    celery.job = job = job_of(celery.task.retry, celery.task.retry, lambda: celery.task.request.retries)
    assert (2, ["done"]) == (celery.task.apply().result, job.ends)


def test_ignore_fails_the_slot_for_good(job_of, celery):
    job = job_of(raising(Ignore))
    assert ["IGNORED", "FAILURE"] == [celery.deliver(job), celery.deliver(job)]
    assert (1, ["failed"]) == (job.attempts, job.ends)


def test_replaced_task_is_done(job_of, celery):
    job = job_of(lambda: celery.task.replace(celery.other.s()))
    assert ["IGNORED", "SUCCESS"] == [celery.deliver(job), celery.deliver(job)]
    assert (["other"], 1, ["done"]) == (celery.sent, job.attempts, job.ends)


def test_time_limit_before_the_replacement_is_sent_is_not_done(job_of, celery, monkeypatch):
    monkeypatch.setattr(celery.app.Task, "apply_async", lambda *_, **__: raising(SoftTimeLimitExceeded)())
    job = job_of(lambda: celery.task.replace(celery.other.s()))
    assert ("FAILURE", 1, []) == (celery.deliver(job), job.attempts, job.ends)


@pytest.mark.parametrize("kind", [Retry, Ignore, Reject, SoftTimeLimitExceeded])
def test_celerys_classes_outside_a_task_are_ordinary_errors(job_of, kind):
    assert "sent" == job_of(raising(kind), lambda: "sent").call()


@pytest.mark.parametrize(
    "call", [lambda task: task(), lambda task: task.apply(throw=True)], ids=["call", "apply"]
)
def test_retry_that_has_sent_nothing_is_an_ordinary_error(job_of, celery, call):
    job = job_of(lambda: call(celery.other), lambda: None)
    assert ("SUCCESS", [], 2, ["done"]) == (celery.deliver(job), celery.sent, job.attempts, job.ends)


def test_replacement_of_a_task_that_the_function_has_called_is_not_the_end_of_its_work(job_of, celery):
    @celery.app.task(bind=True, shared=False, lazy=False)
    def first_step(self):
        return self.replace(celery.other.s())

    job = job_of(first_step)
    assert ("IGNORED", ["other"], ["failed"]) == (celery.deliver(job), celery.sent, job.ends)


@pytest.mark.parametrize("is_replaced", [False, True], ids=["Ignore", "replace"])
def test_function_that_gives_up_after_a_loss_is_tried_again(client, celery, virtual, is_replaced):
    ends = []

    @once(PATH, slot=NAME, client=client, on_end=ends.append, grant="grant", attempt="attempt", max_hold=5)
    def job(grant, attempt):
        virtual.sleep(6 if attempt == 1 else 0)
        if grant.lost:
            raise celery.task.replace(celery.other.s()) if is_replaced else Ignore

    celery.deliver(SimpleNamespace(call=job))
    assert [("done", 2)] == [(end.outcome, end.attempt) for end in ends]

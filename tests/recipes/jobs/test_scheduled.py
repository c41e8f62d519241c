"""`once`: a function that every process calls, and one does; for threads and tasks."""

import asyncio
import functools
import json
import logging
import signal
import sys
import threading
import time
from datetime import UTC, datetime

import pytest

from tests.support.checks.section import Section
from tests.support.faults.sessions import end_session
from tests.support.waiting import PATIENCE_S, ROOM_S, frame_of, in_thread, wait_until
from zkcoord import AcquireTimeoutError, AlreadyHeldError, ConfigError, Coordinator, ZkCoordError
from zkcoord.recipes import SlotFailedError, once
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.recipes._jobs.slots import slot_at

pytestmark = pytest.mark.servers("embedded")


@pytest.fixture(params=["threads", "asyncio"])
def schedulers(request, make_coordinator, path):
    """``schedulers(function, count=3, **options)``: the function as each of several processes calls it."""

    def of(function, count=3, **options):
        def one():
            decorate = once(
                path, **{"slot": "batch-1", "client": make_coordinator(), "retry_delay": 0, **options}
            )
            if request.param == "threads":
                return decorate(function)

            async def task(*arguments, **keywords):
                await asyncio.sleep(0)
                return function(*arguments, **keywords)

            decorated = decorate(task)
            return lambda *arguments: asyncio.run(decorated(*arguments))

        return [one() for _ in range(count)]

    return of


def test_one_process_does_it_and_the_others_return_nothing(schedulers):
    def send(name):
        section.visit()
        return f"sent {name}"

    section = Section()
    calls = [in_thread(lambda each=each: each("a")) for each in schedulers(send)]

    assert [None, None, "sent a"] == sorted((call.result(PATIENCE_S) for call in calls), key=str)
    section.check(visits=1)


def test_next_process_takes_over_and_the_last_error_is_raised_once(schedulers, caplog):
    numbers = []

    def report(attempt):
        numbers.append(attempt)
        raise ZeroDivisionError(attempt)

    calls = [in_thread(each) for each in schedulers(report, attempt="attempt")]
    errors = [call.exception(PATIENCE_S) for call in calls]

    assert [1, 2, 3] == numbers
    *waited, last = sorted(errors, key=repr)
    assert ([SlotFailedError] * 2, "ZeroDivisionError(3)") == ([*map(type, waited)], repr(last))
    warned = sorted(record.zkcoord_event for record in caplog.records if record.levelno == logging.WARNING)
    assert ["job.attempt_failed", "job.attempt_failed"] == warned


def test_work_that_would_begin_later_is_refused(schedulers):
    async def work(number):
        pass

    (one,) = schedulers(lambda: work(1), 1, attempts=1)
    with pytest.raises(ConfigError, match="returned a coroutine"):
        one()


def test_errors_of_the_function_are_not_taken_for_our_own(schedulers):
    def report():
        raise AcquireTimeoutError("/other", 1.0)

    (one,) = schedulers(report, 1, attempts=1)
    with pytest.raises(AcquireTimeoutError, match="not acquired within 1"):
        one()
    with pytest.raises(SlotFailedError, match="AcquireTimeoutError"):
        one()


def test_work_whose_lock_was_lost_just_behind_it_is_not_done_again(
    schedulers, make_coordinator, hosts, zk, path
):
    losing = make_coordinator()
    report = once(path, slot="batch-1", client=losing)(lambda: end_session(losing.client, hosts) or "sent")

    assert "sent" == report()
    assert None is schedulers(lambda: "again", 1)[0]()
    (run,) = json.loads(zk.get(path)[0])["runs"]
    assert "done" == run["state"]  # `zkcoord jobs` said that it had died


def test_work_that_took_longer_than_a_call_may_wait_is_noted_all_the_same(
    schedulers, make_coordinator, hosts, path
):
    losing = make_coordinator()
    losing.connect(PATIENCE_S)
    report = once(path, slot="batch-1", client=losing, timeout=0)(
        lambda: end_session(losing.client, hosts) or "sent"
    )

    assert "sent" == report()
    assert None is schedulers(lambda: "again", 1)[0]()


def test_error_of_the_function_is_not_hidden_by_the_loss_of_the_lock(schedulers, make_coordinator, hosts):
    losing = make_coordinator()
    losing.connect(PATIENCE_S)

    def fail():
        end_session(losing.client, hosts)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        schedulers(fail, 1, client=losing, attempts=1, timeout=0)[0]()


def test_work_that_no_server_can_note_is_no_failure(proxy, monkeypatch, caplog, path):
    with Coordinator(proxy.hosts) as coordinator:
        job = Job(path, coordinator)
        job.ensure_record()
        with job.lock().acquire() as grant:
            turn = job.begin_attempt(grant, slot_at("batch-1", datetime.now(UTC)))
        proxy.black_hole()
        monkeypatch.setattr("zkcoord.recipes._jobs.jobs.DEFAULT_TIMEOUT_S", 0.2)

        job.record_after_loss(turn, 0)

        assert "may run again" in caplog.text
        proxy.restore()


def test_the_process_of_the_last_attempt_has_died(schedulers, make_coordinator, path):
    slot = slot_at("batch-1", datetime.now(UTC))
    job = Job(path, make_coordinator(), attempts=1)
    job.ensure_record()
    with job.lock().acquire() as grant:
        job.begin_attempt(grant, slot)

    with pytest.raises(ZkCoordError, match="has died"):
        schedulers(lambda: "again", 1, attempts=1)[0]()
    assert None is schedulers(lambda: "again", 1, attempts=1, fail_everywhere=False)[0]()


@pytest.mark.timing
def test_a_call_waits_no_longer_than_told(schedulers, make_coordinator, path):
    go_on, began = threading.Event(), threading.Event()
    first = in_thread(
        once(path, slot="batch-1", client=make_coordinator())(
            lambda: began.set() or (go_on.wait(PATIENCE_S) and "x")
        )
    )
    wait_until(began.is_set)
    with pytest.raises(AcquireTimeoutError):
        schedulers(lambda: "y", 1, timeout=ROOM_S)[0]()
    go_on.set()
    assert "x" == first.result(PATIENCE_S)


@pytest.mark.timing
def test_a_function_that_calls_itself_does_not_wait_for_itself(coordinator, path):
    options = {"client": coordinator, "attempts": 1, "timeout": ROOM_S}

    @once(path, slot="minute", **options)
    def report():
        return report()

    @once(f"{path}-task", slot="minute", **options)
    async def report_task():
        return await report_task()

    for call in (report, lambda: asyncio.run(report_task())):
        with pytest.raises(AlreadyHeldError, match="calls itself"):
            call()


@pytest.mark.timing
def test_function_that_fails_after_the_timeout_raises_its_own_error(schedulers):
    def fail():
        time.sleep(ROOM_S)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        schedulers(fail, 1, timeout=ROOM_S)[0]()


def test_history_names_the_error_and_not_its_text(schedulers, zk, path):
    (one,) = schedulers(lambda: {}["s3cret"], 1, attempts=1)
    with pytest.raises(KeyError):
        one()
    (run,) = json.loads(zk.get(path)[0])["runs"]
    assert ("failed", "KeyError") == (run["state"], run["error"])


def test_closed_coordinator_ends_the_call(schedulers, make_coordinator, path):
    closed = make_coordinator()
    closed.close()
    (one,) = schedulers(lambda: None, 1, client=closed)
    with pytest.raises(ZkCoordError):
        one()


def test_wrong_use(path):
    def generator():
        yield

    async def async_generator():
        yield

    for function in (generator, async_generator, None):
        with pytest.raises(ConfigError, match="needs a function"):
            once(path, slot="day")(function)
    for wrong in (
        {"slot": ""},
        {"slot": "61 * * * *"},
        {"slot": "day", "attempts": 0},
        {"slot": "day", "timeout": -1},
    ):
        with pytest.raises(ConfigError):
            once(path, **wrong)
    with pytest.raises(ConfigError, match="customer"):
        once("/jobs/{customer}", slot="day")(lambda tenant: None)


def test_a_template_makes_a_job_for_each_value(coordinator, zk, path):
    decorate = once(path + "/{tenant}", slot="batch-1", client=coordinator, attempt="attempt")

    @decorate
    def bill(tenant="north", *, attempt):
        return tenant if tenant != "both" else [bill("a/b"), bill()]

    @decorate
    async def bill_task(tenant, attempt):
        return attempt

    assert ["north", None, ["a/b", None]] == [bill(), bill(tenant="north"), bill("both")]
    assert [None, 1] == [asyncio.run(bill_task(tenant)) for tenant in ("north", "west")]
    assert {"north", "both", "a%2Fb", "west"} == set(zk.get_children(path))


@pytest.mark.parametrize(
    ("error", "runs"),
    [
        (SystemExit(), [("done", None)]),
        (SystemExit(0), [("done", None)]),
        (SystemExit(3), [("failed", "exit code 3")] * 2),
        (SystemExit("s3cret"), [("failed", "exit code 1")] * 2),
        (type("Empty", (Exception,), {"__len__": lambda _: 0})(), [("failed", "Empty")] * 2),
        (KeyboardInterrupt(), [("failed", "KeyboardInterrupt")]),
        (asyncio.CancelledError(), [("failed", "CancelledError")]),
    ],
    ids=repr,
)
def test_each_end_counts_as_that_of_a_command(schedulers, zk, path, error, runs):
    def work():
        raise error

    with pytest.raises(type(error)):
        schedulers(work, 1, attempts=2)[0]()
    assert runs == [(run["state"], run.get("error")) for run in json.loads(zk.get(path)[0])["runs"]]


def test_an_exit_by_a_signal_handler_is_no_success(schedulers):
    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        with pytest.raises(SystemExit):
            schedulers(lambda: signal.raise_signal(signal.SIGTERM), 1)[0]()
    finally:
        signal.signal(signal.SIGTERM, before)
    assert "sent" == schedulers(lambda: "sent", 1)[0]()


def exit_once(number, frame, code=0):
    signal.signal(number, signal.SIG_IGN)
    sys.exit(code)


class Service:
    def __call__(self, *arguments):
        sys.exit()


@pytest.mark.parametrize(
    "handler",
    [exit_once, functools.partial(exit_once, code=None), lambda *_: sys.exit(), Service()],
    ids=["function", "partial", "lambda", "object"],
)
def test_an_exit_by_a_handler_that_has_been_replaced_is_no_success(schedulers, handler):
    def work():
        before = signal.signal(signal.SIGTERM, handler)
        try:
            signal.raise_signal(signal.SIGTERM)
        finally:
            signal.signal(signal.SIGTERM, before)

    with pytest.raises(SystemExit):
        schedulers(work, 1)[0]()
    assert "sent" == schedulers(lambda: "sent", 1)[0]()


def test_an_exit_by_a_function_that_looks_at_its_caller_is_a_success(schedulers):
    def finish(code, text):
        caller = sys._getframe(1)
        print(caller.f_lineno, text)
        sys.exit(code)

    with pytest.raises(SystemExit):
        schedulers(lambda: finish(0, None), 1)[0]()
    assert schedulers(lambda: "sent", 1)[0]() is None


def test_an_exit_by_a_signal_handler_is_not_taken_for_a_failure_of_the_hook(schedulers):
    has_exited = threading.Event()

    def hook(end):
        main = threading.main_thread()
        wait_until(lambda: frame_of(main).f_globals["__name__"] in ("zkcoord._runtime.clock", "selectors"))
        signal.pthread_kill(main.ident, signal.SIGTERM)
        has_exited.wait(PATIENCE_S)

    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        with pytest.raises(SystemExit, match="143"):
            schedulers(lambda: "sent", 1, on_end=hook)[0]()
    finally:
        has_exited.set()
        signal.signal(signal.SIGTERM, before)
    assert schedulers(lambda: "again", 1)[0]() is None


def test_the_attributes_of_a_function_do_not_show_the_password_of_its_client():
    function = once("/job", slot="day", client="redis://:hunter2@127.0.0.1:1")(lambda: None)
    assert "hunter2" not in repr(vars(function))

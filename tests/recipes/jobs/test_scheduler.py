"""`Scheduler` and `AsyncScheduler`, in virtual time. It begins on a Monday at 12:00 UTC."""

import asyncio
import functools
import inspect
import json
import logging
import threading
import time
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from tests.support.virtual_time.timer_hosts import Fleet
from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError
from zkcoord._runtime import clock
from zkcoord._runtime.deadline import Deadline
from zkcoord.cli.app import run
from zkcoord.recipes import AsyncScheduler, Scheduler, SlotName, once
from zkcoord.recipes._jobs.jobs import Job


@pytest.fixture(params=["threads", "asyncio"])
def fleet(request, virtual, memory):
    return Fleet(virtual, memory, request.param == "asyncio")


def test_new_job_waits_for_its_first_time_and_each_time_runs_once(fleet):
    fleet.until("12:10")
    for _ in range(3):
        fleet.start(fleet.job())
    fleet.until("14:30")
    assert [("13:00", "13:00:00"), ("14:00", "14:00:00")] == fleet.times()
    assert all(at % 3600 < 0.05 for *_, at in fleet.runs)


@pytest.mark.parametrize(
    ("slot", "times"),
    [
        ("20m", ["12:20", "12:40", "13:00"]),
        ("hour", ["13:00"]),
        ("*-*-* 12:45 UTC", ["12:45"]),
        (["CRON_TZ=UTC 15 12 * * *", "CRON_TZ=Asia/Kolkata 0 18 * * *"], ["12:15", "12:30"]),
    ],
    ids=str,
)
def test_each_kind_of_schedule_gives_its_times(fleet, slot, times):
    fleet.start(fleet.job(slot=slot))
    fleet.until("13:01")
    assert times == [at[:5] for _, at in fleet.times()]


def test_job_is_known_from_its_first_start_and_a_restart_does_not_run_it(fleet, memory):
    fleet.until("12:59:45")  # a start by cron at this time would belong to 13:00
    host = fleet.start(fleet.job())
    fleet.until("12:59:50")
    host.stop()
    history = Job("/a", memory.url).read_history(Deadline(1))
    assert ((), "13:00") == (history.runs, f"{datetime.fromtimestamp(history.next_at(), UTC):%H:%M}")
    fleet.start(fleet.job())
    fleet.until("13:30")
    assert [("13:00", "13:00:00")] == fleet.times()


@pytest.mark.parametrize("fault", ["stopped", "suspended", "outage", "outage with a timeout"])
@pytest.mark.parametrize(("catch_up", "is_made_up"), [(None, True), (300, True), (60, False), (0, False)])
def test_newest_missed_run_is_made_up_within_catch_up(fleet, memory, caplog, fault, catch_up, is_made_up):
    job = fleet.job(slot="5m", timeout=20 if "timeout" in fault else None)
    host = fleet.start(job, catch_up=catch_up)
    fleet.until("12:04")
    if fault == "stopped":
        host.stop()
    else:
        (host.pause if fault == "suspended" else memory.go_down)(8 * 60)
    fleet.until("12:12")
    if fault == "stopped":
        fleet.start(job, catch_up=catch_up)
    fleet.until("12:16")
    made_up = [("12:10", "12:12")] * is_made_up
    assert [*made_up, ("12:15", "12:15")] == [(name, at[:5]) for name, at in fleet.times()]
    assert is_made_up or "12:10Z" in caplog.text


def test_job_that_has_never_run_is_listed_and_can_be_missing(fleet, memory, capsys):
    def state():
        assert 0 == run(["--hosts", memory.url, "jobs", "--json"])
        return [job["state"] for job in json.loads(capsys.readouterr().out)]

    host = fleet.start(fleet.job())
    fleet.until("12:30")
    assert ["new"] == state()
    host.kill()
    fleet.until("13:30")
    assert ["missing"] == state()


@pytest.mark.parametrize("slot", ["CRON_TZ=UTC */5 * * * *", "5m"])
def test_run_that_was_due_in_a_pause_is_not_made_up(fleet, memory, slot):
    host = fleet.start(fleet.job(slot=slot))
    fleet.until("12:01")
    assert 0 == run(["--hosts", memory.url, "pause", "/a", "--for", "10m"])
    fleet.until("12:07")
    host.stop()
    fleet.until("12:12")
    fleet.start(fleet.job(slot=slot))
    fleet.until("12:16")
    assert [("12:15", "12:15:00")] == fleet.times()


def test_job_that_starts_in_an_outage_is_not_lost(fleet, memory):
    memory.go_down(400)
    fleet.start(fleet.job(slot="5m"))
    fleet.until("12:09")
    assert [("12:05", "12:06")] == [(name, at[:5]) for name, at in fleet.times()]


def test_other_host_takes_over_however_short_catch_up_is(fleet):
    for _ in range(2):
        fleet.start(fleet.job(takes_s=100), catch_up=0)
    fleet.until("13:00:30")
    fleet.runs[0][2].kill()
    fleet.until("13:30")
    assert ["13:00", "13:00"] == [name for name, _ in fleet.times()]
    assert fleet.runs[0][2] is not fleet.runs[1][2]


def test_run_that_a_deployment_has_killed_is_made_up(fleet):
    host = fleet.start(fleet.job(takes_s=100))
    fleet.until("13:00:30")
    host.kill()
    fleet.until("13:10")
    fleet.start(fleet.job())
    fleet.until("13:30")
    assert [("13:00", "13:00:00"), ("13:00", "13:10:00")] == fleet.times()


@pytest.mark.slow
def test_long_run_is_followed_by_the_newest_time_only_and_delays_no_other_job(fleet):
    for _ in range(2):
        fleet.start(fleet.job(slot="1m", takes_s=150), fleet.job("/b", slot="1m"))
    fleet.until("12:04:10")
    assert [("12:01", "12:01:00"), ("12:03", "12:03:30")] == fleet.times()
    assert [f"12:0{minute}:00" for minute in (1, 2, 3, 4)] == [at for _, at in fleet.times("/b")]


def test_failing_job_is_logged_and_goes_on(fleet, caplog):
    ends = []
    fleet.start(fleet.job(fails=lambda attempt: True, attempts=2, on_end=ends.append), catch_up=0)
    fleet.until("14:30")
    assert ["13:00:0", "13:00:1", "14:00:0", "14:00:1"] == [at[:-1] for _, at in fleet.times()]
    errors = [one for one in caplog.records if one.name == "zkcoord.recipes.scheduler"]
    assert [(logging.ERROR, ValueError)] * 2 == [(one.levelno, one.exc_info[0]) for one in errors]
    assert ["failed"] * 2 == [end.outcome for end in ends]


def test_job_that_cannot_be_scheduled_is_logged_and_stops_no_other(fleet, memory, caplog):
    Job("/a", memory.url).store.put("/a", None, b"of another program", Deadline(1))
    fleet.start(fleet.job(), fleet.job("/b"))
    fleet.until("13:01")
    assert ["/b"] == [path for path, *_ in fleet.runs]
    assert 2 == caplog.text.count("data that no recipe has written")


def test_stop_lets_the_work_finish_but_does_not_wait_for_another_host(fleet, virtual, memory):
    hosts = [fleet.start(fleet.job(takes_s=60)) for _ in range(2)]
    fleet.until("13:00:10")
    working = fleet.runs[0][2]
    next(host for host in hosts if host is not working).stop()
    assert virtual.wall() % 3600 < 10.5
    assert not memory.lock_states["/a/lock"].waiters
    working.stop()
    assert 60 < virtual.wall() % 3600 < 60.5
    assert ["done"] == [run.state for run in Job("/a", memory.url).read_history(Deadline(1)).runs]
    fleet.until("15:00")
    assert 1 == len(fleet.runs)


@pytest.mark.parametrize("waits_for", ["a retry", "the store", "the store, to record its end"])
def test_stopped_scheduler_begins_nothing(fleet, virtual, memory, waits_for):
    host = fleet.start(fleet.job(fails=lambda attempt: waits_for == "a retry", takes_s=1.0))
    fleet.until("13:00:00.5" if "record" in waits_for else "12:59:59")
    memory.go_down(60 * (waits_for != "a retry"))
    fleet.until("13:00:02")
    before = len(fleet.runs)
    host.stop()
    assert virtual.wall() % 3600 < (13 if "record" in waits_for else 4)
    fleet.until("13:10")
    assert before == len(fleet.runs)


def test_stepped_clock_neither_repeats_nor_loses_a_run(fleet):
    host = fleet.start(fleet.job(slot="5m"))
    fleet.until("12:06")
    host.ahead_s = 1800  # runs 12:35 early
    fleet.until("12:07")
    host.ahead_s = -180  # comes to 12:05 again
    fleet.until("12:44")
    assert [f"12:{minute:02}" for minute in range(5, 41, 5)] == sorted(name for name, _ in fleet.times())


@pytest.mark.slow
def test_idle_jobs_have_no_threads_and_ask_nothing(fleet, virtual, memory):
    before = threading.active_count()
    fleet.start(*(fleet.job(f"/{number}") for number in range(50)))
    fleet.until("12:01")
    steps, waits = memory.steps.total(), virtual.waits
    fleet.until("12:11")
    assert threading.active_count() - before <= 2
    assert steps == memory.steps.total()
    assert virtual.waits - waits < 600
    fleet.until("13:00:01")
    assert 50 == len(fleet.runs)


# --- a year


def nights(first, last):
    """Return 02:30 in Berlin of each day. Cron runs it at 03:00 if it is skipped, and at the first if there are two."""
    days = (datetime(2027, 1, 1, 2, 30, tzinfo=ZoneInfo("Europe/Berlin")) + timedelta(n) for n in range(400))
    days = (day.replace(hour=3, minute=0) if (day.month, day.day) == (3, 28) else day for day in days)
    return [f"{day.astimezone(UTC):%Y-%m-%dT%H:%MZ}" for day in days if first <= f"{day:%F}" <= last]


@pytest.mark.slow
def test_year_on_three_hosts_runs_each_planned_time_once(fleet, virtual, monkeypatch):
    for module in ("timer", "timer_async"):  # else the year has 19 million looks at the clock
        monkeypatch.setattr(f"zkcoord.recipes._jobs.{module}.MAX_SLEEP_S", 3 * 3600.0)
    nightly = fleet.job("/nightly", "CRON_TZ=Europe/Berlin 30 2 * * *")
    start = functools.partial(fleet.start, nightly, catch_up=timedelta(hours=6))
    hosts, draw = [start() for _ in range(3)], virtual.random
    # All are down from the first of these times to the second.
    outages = {"2027-05-10": "2027-05-13T03:00Z", "2027-08-02": "2027-08-03T09:00Z"}
    for day in (datetime(2027, 1, 11, 12, tzinfo=UTC) + timedelta(weeks=week) for week in range(51)):
        virtual.sleep_until(day.timestamp() + draw.uniform(0, 3600))
        number, event = draw.randrange(3), draw.choice(["restart", "kill", "suspend", "step"])
        if back := outages.get(f"{day:%F}"):
            for host in hosts:
                host.kill()
            virtual.sleep_until(back)
            hosts = [start() for _ in range(3)]
        elif event == "suspend":
            hosts[number].pause(draw.uniform(1, 100) * 3600)
        elif event == "step":
            hosts[number].ahead_s = draw.uniform(-30, 30) * 3600
            virtual.sleep(4 * 86_400)
            hosts[number].ahead_s = 0
        else:
            hosts[number].stop() if event == "restart" else hosts[number].kill()
            virtual.sleep(draw.uniform(0, 48) * 3600)
            hosts[number] = start()
    virtual.sleep_until("2028-01-04T12:00Z")

    skipped = nights("2027-05-11", "2027-05-12") + nights("2027-08-03", "2027-08-03")
    planned = nights("2027-01-05", "2028-01-04")
    assert [name for name in planned if name not in skipped] == sorted(name for _, name, *_ in fleet.runs)
    assert virtual.waits < 400 * len(planned)  # it never spins


# --- what it takes


@once("/report", slot="hour")
def report(): ...


@once("/bill/{tenant}", slot="hour")
def bill(tenant): ...


@once("/task", slot="hour")
async def task(): ...


@pytest.mark.parametrize("kind", [Scheduler, AsyncScheduler])
@pytest.mark.parametrize(
    ("functions", "options", "problem"),
    [
        ((), {}, "at least one function"),
        ((print,), {}, "print has no schedule"),
        ((None,), {}, "without calling it"),
        (([report],), {}, "each as its own argument"),
        ((once("/a", slot=SlotName("hour"))(lambda: None),), {}, "is a name"),
        ((once("/a", slot="2027-01")(lambda: None),), {}, "is a name"),
        ((bill,), {}, "bill is called without arguments.*'tenant'"),
        ((report, report), {}, "both the job /report"),
        ((report,), {"catch_up": -1}, "catch_up"),
        ((report,), {"catch_up": True}, "catch_up"),
    ],
)
def test_mistake_is_refused_at_once(kind, functions, options, problem):
    with pytest.raises(ConfigError, match=problem):
        kind(*functions, **options)


def test_scheduler_for_threads_refuses_a_coroutine_function():
    with pytest.raises(ConfigError, match="use AsyncScheduler"):
        Scheduler(task)


def test_partials_methods_and_outer_decorators_are_notified_as_they_are(virtual, memory):
    calls = []

    class Shop:
        @once("/shop", slot="hour", client=memory.url)
        def tidy(self):
            calls.append(self)

    @once("/bill/{tenant}", slot="hour", client=memory.url)
    def bill(tenant):
        calls.append(tenant)

    @functools.wraps(bill)
    def traced(*arguments):
        calls.append("traced")
        return bill(*arguments)

    shop = Shop()
    with Scheduler(shop.tidy, functools.partial(bill, tenant="a"), functools.partial(traced, "b")):
        virtual.sleep(3601)
    assert {shop, "a", "b", "traced"} == set(calls)
    assert {"/shop/lock", "/bill/a/lock", "/bill/b/lock"} == {
        name for name, entry in memory.lock_states.items() if entry.records
    }


def test_scheduler_can_be_stopped_by_its_job_and_started_again(virtual, memory):
    stops = []
    scheduler = Scheduler(once("/a", slot="5m", client=memory.url)(lambda: stops.append(scheduler.stop())))
    scheduler.run()
    scheduler.run()
    assert [True, True] == stops
    with scheduler, pytest.raises(ConfigError, match="already running"):
        scheduler.start()


def test_scheduler_can_be_stopped_by_the_hook_of_its_job(virtual, memory, caplog):
    """The hook has a thread of its own, and waited for the job that waited for it."""
    took_s = []

    def stop(end):
        began_at = virtual.wall()
        assert scheduler.stop()
        took_s.append(virtual.wall() - began_at)

    scheduler = Scheduler(once("/a", slot="5m", client=memory.url, on_end=stop)(lambda: None))
    scheduler.run()

    assert 1 == len(took_s)
    assert took_s[0] < 0.5
    assert "on_end failed" not in caplog.text


def test_cancellation_from_within_is_a_failure_like_any_other(fleet, caplog):
    def fails(attempt):
        raise asyncio.CancelledError  # as when it awaits a task that was cancelled

    ends = []
    fleet.start(fleet.job(fails=fails, on_end=ends.append))
    fleet.until("13:10")
    assert ["13:00:00", "13:00:11", "13:00:22"] == [at for _, at in fleet.times()]
    assert [("failed", 3)] == [(end.outcome, end.attempt) for end in ends]
    assert 3 == caplog.text.count("RuntimeError: the function has raised CancelledError")


def test_client_that_is_closed_after_the_stop_is_not_reported(virtual, memory, monkeypatch, caplog):
    def announce(*_, **__):
        clock.sleep(30)
        raise ConfigError("closed")

    monkeypatch.setattr(Job, "register_schedule", announce)
    with Scheduler(once("/a", slot="5m", client=memory.url)(lambda: None)):
        virtual.sleep(1)
    virtual.sleep(60)
    assert "" == caplog.text


def test_stop_that_overtakes_run_ends_it(virtual, memory):
    scheduler = Scheduler(once("/a", slot="5m", client=memory.url)(lambda: None))
    scheduler.stop()
    assert virtual.new_host().run(scheduler.run).result(1.0) is None


@pytest.mark.slow
def test_async_scheduler_runs_plain_functions_on_threads_and_cancels_tasks_after_its_timeout(virtual, memory):
    seen = []

    @once("/plain", slot="5m", client=memory.url)
    def plain():
        clock.sleep(15)
        seen.append(threading.current_thread())

    @once("/task", slot="5m", client=memory.url)
    async def endless():
        await asyncio.Event().wait()

    async def main():
        async with AsyncScheduler(plain, endless) as scheduler:
            await asyncio.sleep(310)
            return await scheduler.stop(timeout=20), len(asyncio.all_tasks())

    assert (False, 1) == asyncio.run(main())
    assert [thread is not threading.current_thread() for thread in seen] == [True]
    assert ["failed"] == [run.state for run in Job("/task", memory.url).read_history(Deadline(1)).runs]


@pytest.mark.servers("embedded")
@pytest.mark.parametrize("kind", [Scheduler, AsyncScheduler])
@pytest.mark.slow
def test_on_zookeeper_in_real_time(make_coordinator, path, kind):
    names, has_run = [], threading.Event()

    def plain(name):
        names.append(name)
        time.sleep(0.2)  # in which the other scheduler would start it, too
        if len(names) >= 2:  # the first may have come before both were ready
            has_run.set()

    async def task(name):
        await asyncio.to_thread(plain, name)

    async def serve():
        async with first, second:
            assert await asyncio.to_thread(has_run.wait, PATIENCE_S)

    function = task if inspect.iscoroutinefunction(kind.run) else plain
    first, second = (
        kind(once(path, slot="1s", client=make_coordinator(), slot_arg="name")(function)) for _ in range(2)
    )
    if function is task:
        asyncio.run(serve())
    else:
        with first, second:
            assert has_run.wait(PATIENCE_S)
    assert len(names) == len(set(names))


def events(caplog):
    return [(record.zkcoord_event, record.zkcoord_fields) for record in caplog.records]


def test_each_record_has_its_event_and_fields(fleet, caplog):
    fleet.start(fleet.job(fails=lambda attempt: True, attempts=2, on_end=lambda end: 1 / 0))
    fleet.until("13:30")
    run = {"path": "/a", "slot": "2027-01-04T13:00Z"}
    assert [
        ("job.attempt_failed", {**run, "attempt": 1, "error": "ValueError"}),
        ("job.on_end_failed", {**run, "outcome": "failed", "error": "ZeroDivisionError"}),
        ("scheduler.run_failed", {**run, "error": "ValueError"}),
    ] == events(caplog)
    assert "/a: 2027-01-04T13:00Z has failed on this host" == caplog.messages[-1]


def test_workers_are_named_after_their_job(fleet, memory):
    names = []

    def note(_):
        names.append(asyncio.current_task().get_name() if fleet.is_async else threading.current_thread().name)

    fleet.start(fleet.job(fails=note, on_end=lambda end: names.append(threading.current_thread().name)))
    fleet.until("13:30")
    assert ["zkcoord-job /a", "zkcoord-on-end /a"] == names


@pytest.mark.parametrize("fault", ["stopped", "suspended"])
@pytest.mark.parametrize(
    ("minutes", "times"),
    [
        (3, None),
        (8, "run at 2027-01-04 12:10:00Z is"),
        (18, "runs from 2027-01-04 12:10:00Z to 2027-01-04 12:20:00Z are"),
    ],
)
def test_times_that_are_not_caught_up_get_one_line(fleet, caplog, fault, minutes, times):
    host = fleet.start(fleet.job(slot="5m"))
    fleet.until("12:09")
    host.stop() if fault == "stopped" else host.pause(60 * minutes)
    fleet.virtual.sleep(60 * minutes)
    if fault == "stopped":
        fleet.start(fleet.job(slot="5m"))
    fleet.virtual.sleep(60)
    assert 2 == len(fleet.runs)
    assert [f"/a: the {times}"] * bool(times) == [
        text.partition(" left out: ")[0] for text in caplog.messages
    ]


@pytest.mark.parametrize("form", ["run", "with", "async run", "async with"])
@pytest.mark.parametrize(("timeout", "named"), [(1, ["/long"]), (60, []), (None, [])])
def test_wait_after_a_stop_that_timed_out_names_its_job_once(virtual, memory, caplog, form, timeout, named):
    fleet = Fleet(virtual, memory, is_async=False)
    jobs = fleet.job("/long", slot="1m", takes_s=6)(), fleet.job("/short", slot="1m")()

    def stop(scheduler):
        clock.sleep(61)
        scheduler.stop(timeout)

    async def stop_async(scheduler):
        await asyncio.sleep(61)
        await scheduler.stop(timeout)

    async def serve(scheduler):
        if form == "async run":
            await asyncio.gather(scheduler.run(), stop_async(scheduler))
        else:
            async with scheduler:
                await stop_async(scheduler)

    if form == "run":
        scheduler = Scheduler(*jobs)
        stopping = virtual.host.run(lambda: stop(scheduler))
        scheduler.run()
        stopping.result()
    elif form == "with":
        with Scheduler(*jobs) as scheduler:
            stop(scheduler)
    else:
        asyncio.run(serve(AsyncScheduler(*jobs)))

    assert [("scheduler.stop_overdue", path) for path in named] == [
        (record.zkcoord_event, record.zkcoord_fields["path"]) for record in caplog.records
    ]
    assert ["done"] == [one.state for one in Job("/long", memory.url).read_history(Deadline(1)).runs]

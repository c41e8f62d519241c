"""A timer whose job hangs, and one with many jobs that are due together. In virtual time, from 12:00 UTC on."""

import logging
import threading

import pytest

from tests.support.virtual_time.timer_hosts import Fleet
from tests.support.virtual_time.virtual_hosts import prepare
from zkcoord._runtime import clock
from zkcoord._runtime.deadline import Deadline
from zkcoord.recipes import Scheduler, once
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.recipes._jobs.pacing import MAX_STARTING, STALLED_S, StartThrottle
from zkcoord.recipes._jobs.timer import MAX_HUNG_CALLS

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")  # Hosts end with their grants.


@pytest.fixture(params=["threads", "asyncio"])
def fleet(request, virtual, memory, monkeypatch):
    prepare(monkeypatch)
    return Fleet(virtual, memory, request.param == "asyncio")


def told(caplog, word):
    """Return the scheduler's messages with a word, without the job's path and the date."""
    records = [one for one in caplog.records if one.name == "zkcoord.recipes.scheduler"]
    texts = [one.getMessage().removeprefix("/a: ").replace("2027-01-04T", "") for one in records]
    return [text for text in texts if word in text]


# --- runs that are left out


def test_each_time_that_a_long_run_leaves_out_is_logged(fleet, caplog):
    fleet.start(fleet.job(slot="1m", takes_s=210))
    fleet.until("12:04:40")
    why = "the run of 12:01Z is still going on, on this host"
    assert [f"12:02Z has to wait: {why}", f"12:02Z is skipped: {why}", f"12:03Z is skipped: {why}"] == told(
        caplog, ""
    )
    assert ["12:01", "12:04"] == [name for name, _ in fleet.times()]


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [None, 0, 20])
def test_times_that_a_run_without_a_timer_leaves_out_are_logged(fleet, virtual, memory, caplog, timeout):
    by_hand = Fleet(virtual, memory, is_async=False).job(slot="1m", takes_s=210)
    virtual.new_host().run(by_hand())
    virtual.sleep(1)
    fleet.start(fleet.job(slot="1m", timeout=timeout))
    fleet.until("12:03:50")
    ran, logged = [name for name, _ in fleet.times()], [text[:5] for text in told(caplog, "Z is ")]
    assert ["12:01", "12:02", "12:03"] == sorted(ran + logged)


@pytest.mark.parametrize("timeout", [None, 0, 5])
def test_time_that_another_host_runs_is_not_logged(fleet, caplog, timeout):
    for _ in range(2):
        fleet.start(fleet.job(slot="1m", takes_s=30, timeout=timeout))
    fleet.until("12:03:50")
    assert (3, []) == (len(fleet.runs), told(caplog, ""))


# --- a plain function that max_hold cannot stop


class Hanging:
    """A job for each minute. Its calls hang while `hangs` says so, until `released` is set."""

    def __init__(self, memory, hangs, **options):
        self.calls, self.ends, self.released = [], [], threading.Event()

        def work(slot, attempt):
            self.calls.append((slot[11:16], attempt))
            if hangs(len(self.calls)):
                self.released.wait()

        options |= {"slot_arg": "slot", "attempt": "attempt", "on_end": self.ends.append}
        self.scheduler = Scheduler(once("/a", slot="1m", client=memory.url, max_hold=5, **options)(work))


@pytest.mark.parametrize(
    ("attempts", "calls", "outcome"), [(3, [("12:01", 1), ("12:01", 2)], "done"), (1, [("12:01", 1)], "died")]
)
def test_hung_function_is_left_behind_as_another_host_would(
    virtual, memory, caplog, attempts, calls, outcome
):
    job = Hanging(memory, lambda call: call == 1, attempts=attempts)
    with job.scheduler:
        virtual.sleep(150)
        job.released.set()
        virtual.sleep(60)
    assert [*calls, ("12:02", 1), ("12:03", 1)] == job.calls
    assert [outcome, "done", "done"] == [end.outcome for end in job.ends]
    assert 1 == len(told(caplog, "12:01Z still runs after max_hold=5")) == len(told(caplog, "has returned"))
    assert "12:03Z" == Job("/a", memory.url).read_history(Deadline(1)).runs[-1].slot[11:]


def test_job_leaves_only_a_few_threads_and_goes_on_when_they_return(virtual, memory, caplog):
    job = Hanging(memory, lambda call: True, attempts=1)
    with job.scheduler:
        virtual.sleep(60 * (MAX_HUNG_CALLS + 3) + 30)
        assert MAX_HUNG_CALLS == len(job.calls)
        skipped = [one.levelno for one in caplog.records if "earlier calls still hang" in one.getMessage()]
        assert [logging.ERROR] * 4 == skipped  # The last of the hung slots, and the three after it.
        job.released.set()
        virtual.sleep(60)
    assert MAX_HUNG_CALLS + 1 == len(job.calls)


def test_function_that_returns_soon_after_max_hold_is_not_repeated(virtual, memory, caplog):
    job = Hanging(memory, lambda call: clock.sleep(8))
    with job.scheduler:
        virtual.sleep(150)
    assert ([("12:01", 1), ("12:02", 1)], []) == (job.calls, told(caplog, ""))


@pytest.mark.parametrize("stops_after_s", [62, 100], ids=["within max_hold", "later"])
def test_stop_does_not_wait_for_a_hung_function(virtual, memory, stops_after_s):
    job = Hanging(memory, lambda call: call == 1)
    job.scheduler.start()
    virtual.sleep(stops_after_s)
    began = virtual.now
    assert not job.scheduler.stop()
    assert virtual.now - began < 20


# --- many jobs that are due together

MANY = 5 * MAX_STARTING


@pytest.mark.slow
def test_many_jobs_start_a_few_at_a_time_and_all_run_however_short_catch_up_is(fleet, memory, caplog):
    fleet.start(*(fleet.job(f"/{number}") for number in range(MANY)), catch_up=0)
    fleet.until("12:59")
    memory.latency_s = 0.025
    fleet.until("13:10")
    began = sorted(at % 3600 for *_, at in fleet.runs)
    assert (MANY, []) == (len(began), caplog.messages)
    assert began[-1] > 5 + began[0]
    assert began[0] < began[-1] / 2  # The first jobs do not wait for the requests of the last.


@pytest.mark.slow
def test_long_jobs_delay_no_other_on_any_host(fleet):
    jobs = [fleet.job(f"/{number}", takes_s=30) for number in range(3 * MAX_STARTING)]
    fleet.start(*jobs)
    fleet.start(*jobs, fleet.job("/short"))
    fleet.until("13:00:01")
    assert len(jobs) + 1 == len(fleet.runs)


@pytest.mark.slow
def test_time_that_is_lost_to_overload_is_logged_and_no_job_starves(fleet, memory, caplog):
    fleet.start(
        *(fleet.job(f"/{number}", slot="CRON_TZ=UTC *-*-* 13:00:00,05,10,15,20") for number in range(MANY))
    )
    fleet.until("12:59")
    memory.latency_s = 0.028
    fleet.until("13:01")
    assert "is skipped: more jobs are due than this host can start" in caplog.text
    assert MANY == len({path for path, *_ in fleet.runs})


def test_starts_that_get_no_answer_hold_up_the_others_only_briefly():
    pace = StartThrottle()
    for number in range(3 * MAX_STARTING):
        pace.add(number, is_poll=False)
    assert MAX_STARTING == len([*iter(lambda: pace.admit(0.0), None)])
    pace.mark_replied(0, 0.5)
    assert [MAX_STARTING] == [*iter(lambda: pace.admit(0.5), None)]
    assert 0.5 + STALLED_S == pace.next_at
    assert MAX_STARTING == len([*iter(lambda: pace.admit(0.5 + STALLED_S), None)])


def test_runs_and_polls_take_turns():
    pace = StartThrottle()
    for start in ("run 1", "run 2", "run 3", "poll 1", "poll 2"):
        pace.add(start, is_poll="poll" in start)
    assert ["poll 1", "run 1", "poll 2", "run 2", "run 3"] == [*iter(lambda: pace.admit(0.0), None)]

"""The one loop in virtual time, under each caller: delays between attempts, lost records, and who hears of an end."""

from itertools import pairwise

import pytest

from tests.support.virtual_time import timer_hosts
from tests.support.virtual_time.virtual_hosts import CALLERS, LEASE_S, NAME, PATH, RETRYING, Fleet, prepare
from zkcoord.recipes import SlotName
from zkcoord.recipes._jobs import slots
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.znodes import Deadline

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")  # hosts die with their grants

each_caller = pytest.mark.parametrize("caller", CALLERS)
each_retrying = pytest.mark.parametrize("caller", RETRYING)


@pytest.fixture
def fleet(virtual, memory, monkeypatch):
    prepare(monkeypatch)
    return Fleet(virtual, memory)


def going(**how):
    return lambda work: vars(work).update(how)


def codes(calls):
    return sorted(call.result(10_000) for call in calls)


def gaps(fleet):
    return [pytest.approx(then.began - one.ended, abs=0.4) for one, then in pairwise(fleet.works)]


def once_at(memory, when, kind, act, count=1):
    """Act before or after a step of the store, the `count`-th of its kind from now."""
    left = [count]

    def step(seen):
        left[0] -= seen == kind
        if not left[0]:
            setattr(memory, when, lambda _: None)
            act()

    setattr(memory, when, step)


# --- attempts are spread in time


@pytest.mark.slow
@each_caller
@pytest.mark.parametrize(("options", "gap_s"), [({}, 10), ({"retry_delay": 4}, 4), ({"retry_delay": 0}, 0)])
def test_attempts_on_different_hosts_are_apart(fleet, virtual, caller, options, gap_s):
    fleet.script = going(code=3)
    hosts = [virtual.new_host() for _ in range(3)]
    for host, ahead_s in zip(hosts, (0, 100, -100), strict=True):
        host.ahead_s = ahead_s

    assert 3 in codes([fleet.start(caller, host=host, **options) for host in hosts])

    assert [gap_s, gap_s] == gaps(fleet)
    assert all(one.host is not then.host for one, then in pairwise(fleet.works))


@each_retrying
def test_lone_host_tries_again(fleet, caller):
    fleet.script = going(code=3)
    assert [3] == codes([fleet.start(caller)])
    assert [11, 11] == gaps(fleet)


@each_caller
def test_host_that_starts_later_waits_for_the_rest_and_goes_before_the_one_that_failed(
    fleet, virtual, caller
):
    broken = virtual.new_host()
    fleet.script = lambda work: vars(work).update(code=3 * (work.host is broken))
    first = fleet.start("once", host=broken)
    virtual.sleep(7)

    assert [0, 0] == codes([first, fleet.start(caller)])
    assert [10] == gaps(fleet)


@each_retrying
@pytest.mark.parametrize("slot", ["10s", "* * * * *", "minute"])
def test_all_attempts_come_before_the_next_run(fleet, virtual, caller, slot):
    fleet.script = going(code=3, takes_s=0.1)
    began, period_s = virtual.now, 10 if slot == "10s" else 60

    assert 3 in codes([fleet.start(caller, slot, retry_delay=70) for _ in range(2)])

    assert 3 == len(fleet.works)
    assert began + period_s / 2 < fleet.works[-1].began < began + period_s


@each_caller
@pytest.mark.parametrize("timeout", [0, 6])
def test_delay_ends_within_the_timeout(fleet, virtual, caller, timeout):
    fleet.script = going(code=3, takes_s=0)
    codes([fleet.start("RunOnce")])
    fleet.script = going()

    assert [0] == codes([fleet.start(caller, timeout=timeout)])
    assert [timeout / 2] == gaps(fleet)


@pytest.mark.parametrize("caller", ["once", "async once"])
@pytest.mark.parametrize("timeout", [0, 0.5, 0.7, 2])
def test_delays_that_use_up_the_timeout_do_not_hide_the_functions_error(fleet, memory, caller, timeout):
    fleet.script, memory.latency_s = going(code=3, takes_s=0), 0.01
    assert [3] == codes([fleet.start(caller, timeout=timeout, attempts=30)])


@pytest.mark.parametrize("caller", ["once", "async once", "RunOnce", "AsyncRunOnce"])
def test_delay_after_another_hosts_failure_leaves_time_for_the_lock(fleet, memory, caller):
    fleet.script = going(code=3, takes_s=0)
    codes([fleet.start("RunOnce")])
    fleet.script = going()
    once_at(memory, "before", "take", lambda: fleet.virtual.sleep(0.6))

    assert [0] == codes([fleet.start(caller, timeout=0.8)])


@pytest.mark.parametrize("caller", ["once", "async once"])
@pytest.mark.parametrize(("takes_s", "is_retried"), [(4, True), (5.1, False)])
def test_timeout_of_0_retries_only_what_fails_within_the_time_of_a_try(fleet, caller, takes_s, is_retried):
    fleet.script = going(code=3, takes_s=takes_s)
    assert [3] == codes([fleet.start(caller, timeout=0)])
    assert is_retried == (len(fleet.works) > 1)


@each_caller
def test_next_host_takes_over_at_once_after_a_death(fleet, virtual, caller):
    fleet.script = going(takes_s=3)
    calls = {
        host: fleet.start(caller, host=host, retry_delay=500)
        for host in (virtual.new_host() for _ in range(2))
    }
    virtual.sleep(1)
    fleet.works[0].host.kill()
    del calls[fleet.works[0].host]

    assert [0] == codes(calls.values())
    assert fleet.works[1].began - fleet.works[0].began == pytest.approx(LEASE_S, abs=1)


@each_caller
def test_next_host_takes_over_at_once_from_one_that_is_stopped(fleet, virtual, caller):
    def interrupt(work):
        fleet.script = going()
        virtual.sleep(2)
        work.ended = virtual.now
        raise KeyboardInterrupt

    fleet.script = interrupt
    stopped = fleet.start("once")
    virtual.sleep(1)

    assert [0] == codes([fleet.start(caller)])
    assert isinstance(stopped.exception(), KeyboardInterrupt)
    assert [0] == gaps(fleet)


def test_delay_of_a_daily_job_does_not_depend_on_the_date_in_utc(fleet, virtual):
    virtual.sleep_until("2027-01-05T02:00:00Z")
    fleet.script = going(code=3)
    codes([fleet.start("once", "CRON_TZ=America/Los_Angeles day")])
    assert [11, 11] == gaps(fleet)


# --- a missing record is no success


@each_caller
@pytest.mark.parametrize("loss", ["lose_all", "lose_records", "lose_slots"])
@pytest.mark.parametrize("count", [1, 2])
def test_running_job_that_the_store_forgets_is_finished_or_fails(fleet, virtual, memory, caller, loss, count):
    fleet.script = going(takes_s=5)
    calls = [fleet.start(caller) for _ in range(count)]
    virtual.sleep(3)
    getattr(fleet if loss == "lose_slots" else memory, loss)()

    found = codes(calls)

    if (caller, loss, count) == ("AsyncRunOnce", "lose_all", 1):  # it is cancelled, and makes one attempt
        assert 0 not in found
    else:
        assert 0 in found
        assert any(work.is_finished for work in fleet.works)
        assert "done" == fleet.records()[NAME]["outcome"]
    assert loss == "lose_all" or 1 == len(fleet.works)


@each_caller
@pytest.mark.parametrize("slot", [NAME, "hour"])
def test_slot_that_is_forgotten_while_it_waits_runs(fleet, virtual, memory, caller, slot):
    """A later run by name, which has come first, does not replace it."""
    fleet.script = going(takes_s=5)
    calls = [fleet.start("once", SlotName("earlier"))]
    virtual.sleep(1)
    calls.append(fleet.start(caller, slot, late := virtual.new_host()))
    virtual.sleep(1)
    late.pause(20)
    virtual.sleep(5)
    memory.lose_all()
    calls.append(fleet.start("once", SlotName("later")))

    assert [0, 0, 0] == codes(calls)
    assert late is fleet.works[2].host


@each_caller
def test_waiter_learns_from_the_history_that_a_lost_slot_is_done(fleet, virtual, caller):
    fleet.script = going(takes_s=5)
    first = fleet.start(caller)
    virtual.sleep(1)
    second = fleet.start(caller, host=(late := virtual.new_host()))
    virtual.sleep(1)
    late.pause(20)
    codes([first])
    fleet.lose_slots()

    assert ([0], 1) == (codes([second]), len(fleet.works))


@each_retrying
@pytest.mark.parametrize(("slot", "days", "kept"), [("minute", 1, 11), (NAME, 31, 12)])
def test_suspended_host_does_not_repeat_a_slot_however_old_it_is(fleet, virtual, caller, slot, days, kept):
    first = fleet.start("once", slot)
    virtual.sleep(0.3)
    second = fleet.start(caller, slot, late := virtual.new_host())
    virtual.sleep(0.3)
    late.pause(days * 86_400 + 5_000)
    codes([first])
    virtual.sleep_until(virtual.wall() // 60 * 60 + days * 86_400)
    for number in range(11):  # more than the history has
        fleet.start("once", SlotName(f"n{number}") if slot is NAME else slot).result()
        virtual.sleep(59)
    assert kept == len(fleet.records())

    assert ([0], 12) == (codes([second]), len(fleet.works))


@each_caller
@pytest.mark.parametrize("lag_s", [0.02, 30])
def test_reads_that_lag_change_nothing(fleet, memory, caller, lag_s):
    memory.lag_s = lag_s
    assert ([0, 0, 0], 1) == (codes([fleet.start(caller) for _ in range(3)]), len(fleet.works))


@pytest.mark.parametrize("caller", ["once", "RunOnce"])
def test_work_that_has_seen_the_loss_is_not_done(fleet, caller):
    fleet.script = lambda work: work.grant.lost.wait()
    assert 0 not in codes([fleet.start(caller, attempts=1, max_hold=2)])
    assert [(NAME, "failed", 75)] == fleet.ends


# --- a recorded slot does not run again


@each_caller
def test_host_that_is_paused_right_after_its_beginning_does_no_work(fleet, virtual, memory, caller):
    once_at(memory, "after", "write", lambda: virtual.host.pause(200))
    assert ([0, 0], 1) == (codes([fleet.start(caller) for _ in range(2)]), len(fleet.works))


def test_end_that_is_recorded_late_is_not_overwritten_by_the_next_host(fleet, virtual, monkeypatch):
    first = fleet.start("once")
    virtual.sleep(0.5)
    second = fleet.start("once")
    virtual.sleep(0.2)
    fleet.works[0].host.pause(LEASE_S)
    decide = slots.next_attempt  # the next host calls it when it has read "running", under the lock
    monkeypatch.setattr(slots, "next_attempt", lambda *found: virtual.sleep(2) or decide(*found))

    assert ([0, 0], 1) == (codes([first, second]), len(fleet.works))
    assert [(NAME, "done", 0)] == fleet.ends


def test_late_end_leaves_a_lost_record_to_the_host_that_has_taken_over(fleet, virtual, memory):
    fleet.script = going(takes_s=5)
    first = fleet.start("once")
    virtual.sleep(1)
    memory.lose_all()
    fleet.script = going(takes_s=8, code=3)
    second = fleet.start("once", attempts=1)
    virtual.sleep(1)
    memory.lose_records()

    assert [0, 3] == codes([first, second])
    assert [(NAME, "failed", 3)] == fleet.ends


# --- somebody hears of the end


@each_caller
@pytest.mark.parametrize(("code", "outcome"), [(0, "done"), (3, "failed")])
def test_hook_runs_once_for_a_slot(fleet, caller, code, outcome):
    fleet.script = going(code=code)
    codes([fleet.start(caller, attempts=2) for _ in range(3)])
    codes([fleet.start(caller, attempts=2)])

    assert [(NAME, outcome, code)] == fleet.ends


@each_caller
@pytest.mark.parametrize("is_answer_lost", [False, True])
def test_host_that_finds_the_last_attempt_dead_tells(fleet, virtual, memory, caller, is_answer_lost):
    fleet.start(caller, attempts=1)
    virtual.sleep(0.5)
    fleet.works[0].host.kill()
    if is_answer_lost:
        once_at(memory, "after", "write", lambda: virtual.host.cut(2 * LEASE_S))

    assert 0 not in codes([fleet.start(caller, attempts=1)])
    assert [(NAME, "died", 75)] == fleet.ends


@pytest.mark.parametrize("caller", ["async once", "AsyncRunOnce", "command"])
def test_lone_host_whose_last_attempt_is_ended_tells(fleet, caller):
    fleet.script = going(takes_s=20)
    assert 0 not in codes([fleet.start(caller, attempts=1, max_hold=12)])
    assert [(NAME, "failed", 75)] == fleet.ends


@pytest.mark.parametrize("caller", ["async once", "AsyncRunOnce", "command"])
def test_lone_host_whose_last_attempt_loses_its_lock_tells(fleet, virtual, memory, caller):
    fleet.script = going(takes_s=20)
    call = fleet.start(caller, attempts=1)
    virtual.sleep(1)
    memory.lose_all()

    assert 0 not in codes([call])
    assert [(NAME, "failed", 75)] == fleet.ends


@each_caller
@pytest.mark.parametrize("attempts", [1, 3])
def test_lone_host_records_each_attempt_that_max_hold_ends(fleet, memory, caller, attempts):
    fleet.script = lambda work: (
        work.grant.lost.wait() if caller in ("once", "RunOnce") else going(takes_s=20)(work)
    )
    assert 0 not in codes([fleet.start(caller, attempts=attempts, max_hold=12, retry_delay=30)])

    runs = Job(PATH, client=memory.url).read_history(Deadline(None)).runs
    error = "exit code 75 (max_hold)" if caller == "command" else "GrantLostError (max_hold)"
    made = attempts if caller in RETRYING else 1
    assert [("failed", error)] * made == [(run.state, run.error) for run in runs]
    apart = [then.began - one.began for one, then in pairwise(fleet.works)]
    assert [pytest.approx(12 + 30 + 1, abs=1.5)] * (made - 1) == apart


@each_caller
def test_attempt_that_hangs_is_taken_over_after_max_hold(fleet, caller):
    fleet.script = lambda work: vars(work).update(takes_s=20 if len(fleet.works) == 1 else 1)
    assert 0 in codes([fleet.start(caller, max_hold=12, retry_delay=0) for _ in range(2)])
    assert fleet.works[1].began - fleet.works[0].began == pytest.approx(12, abs=1)
    assert [(NAME, "done", 0)] == fleet.ends


@each_retrying
@pytest.mark.parametrize("slot", [NAME, "day"])
@pytest.mark.parametrize("options", [{}, {"fail_everywhere": True}, {"fail_everywhere": False}], ids=str)
def test_failed_slot_fails_for_each_caller_unless_one_report_is_wanted(fleet, caller, slot, options):
    fleet.script = going(code=3)
    elsewhere = options.get("fail_everywhere", True) * (3 if caller == "command" else 1)
    calls = [fleet.start(caller, slot, **options) for _ in range(3)]

    assert [elsewhere, elsewhere, 3] == codes(calls)
    assert [elsewhere] == codes([fleet.start(caller, slot, **options)])


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("options", "reports"), [({}, 1), ({"fail_everywhere": True}, 3)], ids=str)
def test_timers_report_a_failed_slot_once(virtual, memory, monkeypatch, caplog, is_async, options, reports):
    prepare(monkeypatch)
    timers = timer_hosts.Fleet(virtual, memory, is_async)
    for _ in range(3):
        timers.start(timers.job(fails=lambda attempt: True, **options))
    timers.until("13:10")

    assert reports == [one.zkcoord_event for one in caplog.records].count("scheduler.run_failed")


def test_start_long_after_a_failure_has_its_code_unless_one_report_is_wanted(fleet, virtual):
    fleet.script = going(code=3)
    codes([fleet.start("command")])
    virtual.sleep(3_600)

    assert [1, 3] == codes([fleet.start("command", fail_everywhere=False), fleet.start("command")])


# --- no later run does the work of a name


@each_retrying
def test_each_name_behind_a_long_run_runs(fleet, virtual, caller):
    """A waiting command looks for later slots each minute."""
    fleet.script, calls = lambda work: vars(work).update(takes_s=100 if work.slot == "a" else 1), []
    for name in "abc":
        calls.append(fleet.start(caller, SlotName(name)))
        virtual.sleep(1)

    assert ([0, 0, 0], [*"abc"]) == (codes(calls), sorted(work.slot for work in fleet.works))


@each_retrying
def test_waiting_name_does_not_replace_a_scheduled_run(fleet, virtual, caller):
    fleet.script, calls = lambda work: vars(work).update(takes_s=1 if fleet.works[1:] else 150), []
    for slot in ("minute", "minute", NAME):
        calls.append(fleet.start(caller, slot))
        virtual.sleep(60 if len(calls) == 1 else 1)

    assert ([0, 0, 0], 3) == (codes(calls), len(fleet.works))


@each_caller
def test_name_that_an_earlier_release_has_skipped_runs(fleet, memory, caller):
    skipped = b'{"v":1,"recipe":"run-once","outcome":"skipped","attempt":0}'
    Job(PATH, memory.url).store.put(f"{PATH}/slot-{NAME}", None, skipped, Deadline(None))

    assert ([0], 1) == (codes([fleet.start(caller)]), len(fleet.works))


@each_caller
def test_run_takes_at_most_eight_requests_and_a_done_slot_one(fleet, memory, caller):
    """A command also checks its connection, with one more. A new job reads once whether its path is reserved."""
    counts, fleet.script = [], going(takes_s=0)
    for name in "abb":
        memory.steps.clear()
        codes([fleet.start(caller, SlotName(name))])
        counts.append(memory.steps.total() - memory.steps["connect"] - (caller == "command"))
    assert (True, True, 1) == (counts[0] <= 9, counts[1] <= 8, counts[2])

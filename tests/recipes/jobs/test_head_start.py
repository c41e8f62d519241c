"""After an outage, the host that has finished an attempt records it before a standby takes over. In virtual time."""

import pytest

from tests.support.virtual_time import timer_hosts
from tests.support.virtual_time.faulty_store import MemoryLock
from tests.support.virtual_time.virtual_hosts import CALLERS, LEASE_S, Fleet, prepare
from zkcoord import ZkCoordError
from zkcoord._stores.leases.backend import BusyReply
from zkcoord._stores.leases.error_kinds import BlockedError
from zkcoord.recipes import SlotName

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
]  # hosts die with their grants

each_caller = pytest.mark.parametrize("caller", CALLERS)
each_scheduler = pytest.mark.parametrize("is_async", [False, True])

OUTAGE_S = LEASE_S + 3.5


@pytest.fixture
def fleet(virtual, memory, monkeypatch):
    prepare(monkeypatch)
    return Fleet(virtual, memory)


def begin_outage(fleet, kind, seconds, late_host):
    """The outage lasts a second longer for `late_host`, so that it would lose a race. Return its end for the others."""
    virtual, ends = fleet.virtual, fleet.virtual.now + seconds

    def before(step):
        until = ends + (virtual.host is late_host)
        if kind == "unresponsive":
            virtual.host.cut_until = until
        elif virtual.now < until and (kind == "down" or step != "read"):
            raise ConnectionError(kind)

    fleet.memory.before = before
    return ends


def die_in_first_attempt(fleet):
    fleet.start("once")
    fleet.virtual.sleep(0.5)
    fleet.works[0].host.kill()
    fleet.virtual.sleep(LEASE_S)


@each_caller
@pytest.mark.parametrize("kind", ["read-only", "down", "unresponsive"])
@pytest.mark.parametrize(("standbys", "attempts"), [(1, 1), (3, 3)])
def test_finished_work_is_recorded_and_not_repeated(fleet, virtual, caller, kind, standbys, attempts):
    calls = [fleet.start(caller, attempts=attempts) for _ in range(1 + standbys)]
    virtual.sleep(0.5)
    begin_outage(fleet, kind, OUTAGE_S, fleet.works[0].host)

    assert {0} == {call.result(100) for call in calls}
    assert (1, [("a", "done", 0)]) == (len(fleet.works), fleet.ends)


@each_caller
def test_standby_that_starts_in_the_outage_waits_too(fleet, virtual, caller):
    first = fleet.start(caller)
    virtual.sleep(0.5)
    begin_outage(fleet, "down", OUTAGE_S, fleet.works[0].host)
    virtual.sleep(LEASE_S)

    assert (0, 0, 1) == (fleet.start(caller).result(100), first.result(100), len(fleet.works))


@each_caller
@pytest.mark.parametrize(
    ("outage_s", "timeout", "waits_s"), [(0.3, None, 2), (0.3, 10, 2), (0.3, 4, 0), (0.3, 0, 0), (0, None, 0)]
)
def test_takeover_waits_only_after_an_outage_and_with_time_to_spare(
    fleet, virtual, memory, caller, outage_s, timeout, waits_s
):
    die_in_first_attempt(fleet)
    memory.go_down(outage_s)
    due = virtual.now + outage_s + waits_s

    assert 0 == fleet.start(caller, timeout=timeout, max_hold=1.5).result(100)
    assert [pytest.approx(due, abs=0.3)] == [work.began for work in fleet.works[1:]]


def test_first_attempt_does_not_wait(fleet, virtual, memory):
    memory.go_down(0.3)
    began = virtual.now

    assert 0 == fleet.start("once").result(100)
    assert fleet.works[0].began < began + 1


def test_host_does_not_wait_for_its_own_attempt(fleet, virtual):
    fleet.script = lambda work: vars(work).update(code=int(len(fleet.works) == 1))
    call = fleet.start("once")
    virtual.sleep(0.5)
    ends = begin_outage(fleet, "down", 2 * OUTAGE_S, None)

    assert 0 == call.result(100)
    assert fleet.works[1].began < ends + 1


def test_earlier_outage_delays_no_takeover(fleet, virtual, memory):
    fleet.script = lambda work: vars(work).update(takes_s=5)
    fleet.start("once")
    virtual.sleep(0.1)
    fleet.works[0].host.kill()
    memory.go_down(0.3)

    assert 0 == fleet.start("once").result(100)
    assert fleet.works[1].began < fleet.works[0].began + LEASE_S + 0.3


def test_short_timeout_of_another_lock_is_no_outage(fleet, virtual, memory):
    die_in_first_attempt(fleet)
    host, began, memory.latency_s = virtual.new_host(), virtual.now, 0.01
    with pytest.raises(ZkCoordError):
        host.run(lambda: MemoryLock("/other", client=memory.url_of()).acquire(timeout=0.005)).result(100)

    assert 0 == fleet.start("once", host=host).result(100)
    assert fleet.works[1].began < began + 1


@pytest.mark.parametrize("answer", [BusyReply(0.1, blocked_reason="a fence"), BlockedError("a fence")])
def test_locked_row_of_another_lock_is_no_outage(fleet, virtual, memory, monkeypatch, answer):
    def take(*_, **__):
        if isinstance(answer, Exception):
            raise answer
        return answer

    die_in_first_attempt(fleet)
    host, began = virtual.new_host(), virtual.now
    with monkeypatch.context() as patch:
        patch.setattr("zkcoord._stores.leases.lease.Lease._backend_acquire", lambda *_: take)
        with pytest.raises(ZkCoordError):
            host.run(lambda: MemoryLock("/other", client=memory.url_of()).acquire(timeout=0.3)).result(100)

    assert 0 == fleet.start("once", host=host).result(100)
    assert fleet.works[1].began < began + 1


@each_caller
def test_standby_stays_ahead_of_another_slot(fleet, virtual, memory, caller):
    fleet.start(caller)
    virtual.sleep(0.5)
    fleet.works[0].host.kill()
    standby = fleet.start(caller)
    virtual.sleep(3)
    other = fleet.start(caller, SlotName("b"))
    virtual.sleep(0.5)
    memory.go_down(0.6)

    assert (0, 0) == (standby.result(100), other.result(100))
    assert ["a", "a", "b"] == [work.slot for work in fleet.works]


@each_caller
@pytest.mark.parametrize("kind", ["read-only", "down"])
def test_no_head_start_if_the_outage_has_used_up_the_timeout(fleet, virtual, caller, kind):
    die_in_first_attempt(fleet)
    began = virtual.now
    begin_outage(fleet, kind, 11, None)

    assert 0 == fleet.start(caller, timeout=12).result(100)
    assert fleet.works[1].began < began + 12


@each_caller
def test_max_hold_counts_from_the_end_of_the_head_start(fleet, virtual, memory, caller):
    die_in_first_attempt(fleet)
    fleet.script = lambda work: vars(work).update(takes_s=5)
    memory.go_down(0.3)
    fleet.start(caller, max_hold=1.5)
    virtual.sleep(3)
    work, losses = fleet.works[1], []
    work.grant.on_lost(lambda *_: losses.append(virtual.now - work.began))
    virtual.sleep(2)

    assert [pytest.approx(1.5, abs=0.1)] == losses


@each_caller
def test_max_hold_frees_the_lock_of_a_standby_that_stalls_in_the_head_start(fleet, virtual, memory, caller):
    die_in_first_attempt(fleet)
    memory.go_down(0.3)
    stalled, began = virtual.new_host(), virtual.now

    def before(step):
        if virtual.host is stalled and step == "read":
            raise ConnectionError("its renewals still work")

    fleet.start(caller, host=stalled, max_hold=3)
    virtual.sleep(1)
    memory.before = before

    assert 0 == fleet.start(caller).result(100)
    assert fleet.works[1].began < began + 3 + 2 + 1
    stalled.kill()


def two_schedulers_in_an_outage(fleet):
    """Return the host that works and the standby, a moment after the standby has reached the store again."""
    hosts = [fleet.start(fleet.job(slot="CRON_TZ=UTC 1 * * * *", takes_s=5)) for _ in range(2)]
    fleet.until("12:01:02")
    hosts.remove(worker := fleet.runs[0][2])
    begin_outage(fleet, "read-only", 65, worker)
    fleet.virtual.sleep(65.5)
    return worker, *hosts


@each_scheduler
def test_scheduler_repeats_no_finished_run(virtual, memory, is_async):
    two_schedulers_in_an_outage(fleet := timer_hosts.Fleet(virtual, memory, is_async))
    virtual.sleep(10)

    assert 1 == len(fleet.runs)


@each_scheduler
@pytest.mark.parametrize(("is_stopped", "runs"), [(False, 2), (True, 1)])
def test_scheduler_takes_over_unless_it_is_stopped_meanwhile(virtual, memory, is_async, is_stopped, runs):
    worker, standby = two_schedulers_in_an_outage(fleet := timer_hosts.Fleet(virtual, memory, is_async))
    worker.kill()
    if is_stopped:
        standby.stop()
    virtual.sleep(10)

    assert runs == len(fleet.runs)

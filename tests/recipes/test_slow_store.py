"""The caller's timeout is the only one on Redis and SQL, too: the plays of `test_slow_server` in virtual time."""

import pytest

from tests.support.samples import slow_plays as plays
from tests.support.virtual_time.faulty_store import MemoryLock
from zkcoord import ConnectionLostError, recipes

ROUND_TRIP_S = plays.ROUND_TRIP_S

pytestmark = pytest.mark.filterwarnings("ignore:.*dropped without release:ResourceWarning")


def skip_without_a_slot(path, client, timeout):
    yield recipes.RunOnce(path, client=client, timeout=timeout).run(bool)


each_play = pytest.mark.parametrize(
    "play",
    [plays.lead, plays.run_once, plays.run_once_or_skip, skip_without_a_slot, plays.once, plays.forget],
)


@each_play
def test_distant_store_fails_no_call_that_has_time(memory, play):
    memory.latency_s = ROUND_TRIP_S / 2
    assert [*play("/job", memory.url, None)]


@each_play
@pytest.mark.parametrize("step", ["take", "read"])
def test_store_that_stands_still_fails_no_call_that_has_time(virtual, memory, play, step):
    def stand_still(kind):
        if kind == step and not stops:
            stops.append(virtual.host.cut(4.5))

    stops, memory.before = [], stand_still
    assert [*play("/job", memory.url, None if play is plays.forget else 10.0)]


@each_play
@pytest.mark.parametrize("timeout", [0.5, 2.5, 4.7, 8.0])
def test_no_call_is_late(memory, play, timeout):
    memory.latency_s = ROUND_TRIP_S / 2
    allowed_s = plays.PLAYS.get(play, plays.PLAYS[plays.run_once])
    assert plays.longest_call_s(play, "/job", memory.url, timeout) <= timeout + allowed_s + 0.2


def test_skipping_job_reports_an_outage_when_its_time_is_over(virtual, memory):
    memory.before = lambda kind: kind == "take" and virtual.host.cut(60.0)
    began = virtual.now
    with pytest.raises(ConnectionLostError):
        recipes.RunOnce("/job", client=memory.url, timeout=10).run(bool)
    assert 10.0 == pytest.approx(virtual.now - began, abs=0.2)


def test_skipping_job_does_not_wait_for_a_busy_lock(virtual, memory):
    virtual.new_host().run(lambda: MemoryLock("/job/lock", client=memory.url_of()).acquire()).result()
    began = virtual.now
    assert recipes.Outcome.BUSY is recipes.RunOnce("/job", client=memory.url, timeout=None).run(bool).outcome
    assert virtual.now - began < 0.1

"""`zkcoord.otel.instrument()` reports the same spans and metrics on every store, for threads and tasks."""

import asyncio
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest
from opentelemetry.sdk.trace import SpanProcessor

from tests.support.checks.telemetry import Telemetry
from tests.support.servers.sites import async_lock_at, lock_at
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, AcquireTimeoutError, ConfigError, Coordinator, ZkLock
from zkcoord.otel import instrument

each_kind = pytest.mark.parametrize("permits", [None, 1], ids=["lock", "permit"])


@pytest.fixture
def telemetry():
    made = Telemetry(None)
    yield made
    made.instrumentation.uninstrument()


def outcomes(telemetry):
    return [span.attributes["zkcoord.outcome"] for span in telemetry.spans("zkcoord.wait")]


def waiters(telemetry):
    return sum(point.value for point in telemetry.points("zkcoord.waiters"))


@each_kind
def test_wait_and_hold_are_spans_below_the_callers(anywhere, path, telemetry, permits):
    tracer = telemetry.tracers.get_tracer("caller")
    with tracer.start_as_current_span("work") as work, lock_at(anywhere, path, permits=permits) as grant:
        assert [] == telemetry.spans("zkcoord.hold")

    (wait,), (hold,) = telemetry.spans("zkcoord.wait"), telemetry.spans("zkcoord.hold")
    known = {"zkcoord.path": path, "zkcoord.token": grant.token}
    assert {**known, "zkcoord.outcome": "granted", "zkcoord.position": 0} == dict(wait.attributes)
    assert known == dict(hold.attributes)
    assert {work.get_span_context().span_id} == {wait.parent.span_id, hold.parent.span_id}
    names = "wait.duration", "wait.ahead", "hold.duration"
    assert [1, 1, 1] == [point.count for name in names for point in telemetry.points(f"zkcoord.{name}")]


@pytest.mark.slow
def test_reentry_has_no_span(anywhere, path, telemetry):
    with lock_at(anywhere, path), lock_at(anywhere, path):
        pass

    assert (["granted"], 1) == (outcomes(telemetry), len(telemetry.spans("zkcoord.hold")))


@pytest.mark.slow
@each_kind
def test_busy_and_cancelled_are_told_apart(anywhere, path, telemetry, permits):
    lock = lock_at(anywhere, path, permits=permits)
    with lock_at(anywhere, path, permits=permits, owner="another"):
        assert lock.try_acquire() is None
        waiting = in_thread(lock.acquire)
        wait_until(lambda: waiters(telemetry) == 1)
        wait_until(lambda: lock.cancel() or waiting.done())
        with pytest.raises(AcquireCancelledError):
            waiting.result(PATIENCE_S)

    assert (["granted", "busy", "cancelled"], 0) == (outcomes(telemetry), waiters(telemetry))
    assert 1 == telemetry.spans("zkcoord.wait")[1].attributes["zkcoord.position"]


@pytest.mark.timing
def test_timeout_is_an_outcome(anywhere, path, telemetry):
    with lock_at(anywhere, path, owner="another"), pytest.raises(AcquireTimeoutError):
        lock_at(anywhere, path).acquire(timeout=ANSWER_S)

    assert (["granted", "timeout"], 0) == (outcomes(telemetry), waiters(telemetry))


@pytest.mark.slow
def test_gauge_counts_the_tasks_that_the_store_does_not_see(anywhere, path, telemetry):
    async def request():
        async with async_lock_at(anywhere, path):
            pass

    async def crowd():
        async with async_lock_at(anywhere, path):
            tasks = [asyncio.create_task(request()) for _ in range(30)]
            await asyncio.to_thread(wait_until, lambda: waiters(telemetry) == 30)
            for task in tasks[10:]:
                task.cancel()
            await asyncio.wait(tasks[10:])
            assert 10 == waiters(telemetry)
        await asyncio.gather(*tasks[:10])

    asyncio.run(crowd())

    assert 0 == waiters(telemetry)
    assert ["cancelled"] * 20 + ["granted"] * 11 == sorted(outcomes(telemetry))
    if "://" in anywhere:
        assert telemetry.points("zkcoord.wait.ahead")[0].max >= 29


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["max_hold", "max_check_interval"])
def test_loss_is_an_error_of_the_hold(anywhere, path, telemetry, reason):
    grant = lock_at(anywhere, path, **{reason: 0.05}).acquire()
    wait_until(lambda: telemetry.spans("zkcoord.hold"))
    grant.release()

    (hold,) = telemetry.spans("zkcoord.hold")
    (losses,) = (one for one in telemetry.points("zkcoord.losses") if one.value)
    assert not hold.status.is_ok
    assert ({"zkcoord.reason": reason}, 1) == (dict(losses.attributes), losses.value)


@pytest.mark.slow
@pytest.mark.parametrize("option", ["max_hold", "linger"])
def test_exporter_that_blocks_does_not_stop_the_thread_that_keeps_locks(anywhere, path, telemetry, option):
    if option == "linger" and "://" in anywhere:
        pytest.skip("only ZooKeeper's locks linger")
    is_blocked, may_go_on = threading.Event(), threading.Event()

    class Blocking(SpanProcessor):
        def on_end(self, span):
            if (span.name, span.attributes["zkcoord.path"]) == ("zkcoord.hold", f"{path}/a"):
                is_blocked.set()
                may_go_on.wait(2 * PATIENCE_S)

    telemetry.tracers.add_span_processor(Blocking())
    first = lock_at(anywhere, f"{path}/a", **{option: 0.3}).acquire()
    try:
        if option == "linger":
            first.release()
        assert is_blocked.wait(PATIENCE_S)
        second = lock_at(anywhere, f"{path}/b", max_hold=0.05).acquire()
        wait_until(lambda: sum(point.count for point in telemetry.points("zkcoord.hold.duration")) == 2)
    finally:
        may_go_on.set()
    second.release()
    if option == "max_hold":
        first.release()


@pytest.mark.timing
def test_heartbeats_and_renewals_are_timed(anywhere, path, telemetry):
    with ExitStack() as stack:
        if "://" in anywhere:
            options = {"lease": 3.0}
        else:
            options = {"client": stack.enter_context(Coordinator(anywhere, session_timeout=4.0))}
        with lock_at(anywhere, path, **options):
            wait_until(lambda: telemetry.points("zkcoord.heartbeat.duration"))

    assert 0 < telemetry.points("zkcoord.heartbeat.duration")[0].max < PATIENCE_S


@pytest.mark.slow
def test_coordinator_with_its_own_instrumentation_is_reported_once(hosts_of, path, telemetry):
    with Coordinator(hosts_of("zookeeper")) as coordinator:
        own = Telemetry(coordinator)
        ZkLock(path, client=coordinator).acquire().release()

    assert (["granted"], []) == (outcomes(own), outcomes(telemetry))


@pytest.mark.slow
def test_it_is_done_once_and_can_be_undone(hosts_of, use, path, telemetry):
    url = use(hosts_of("sqlite"))
    with pytest.raises(ConfigError, match="this process is already instrumented"):
        instrument()
    telemetry.instrumentation.uninstrument()
    again = Telemetry(None)
    telemetry.instrumentation.uninstrument()
    lock_at(url, path).acquire().release()
    again.instrumentation.uninstrument()

    assert ([], ["granted"]) == (outcomes(telemetry), outcomes(again))


@pytest.mark.system
def test_it_loads_no_kazoo_and_a_forked_child_may_call_it_again():
    code = """
import os, sys
from zkcoord.otel import instrument
instrument()
if os.fork() == 0:
    instrument()
    print("kazoo" in sys.modules, flush=True)
    os._exit(0)
os.wait()
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=PATIENCE_S)

    assert ("False\n", "") == (done.stdout, done.stderr)

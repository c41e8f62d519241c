"""`DoubleBarrier`: together in, together out, and one outcome for all."""

import asyncio
import signal
import threading
from contextlib import suppress
from itertools import pairwise

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from tests.support.checks.barriers import alive, entrants, has_begun, leavers
from tests.support.faults.sessions import end_session
from tests.support.waiting import PATIENCE_S, frame_of, in_thread, wait_until
from zkcoord import (
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    QueueConflictError,
    ZkLock,
    recipes,
    znodes,
)
from zkcoord.recipes import (
    AsyncDoubleBarrier,
    BarrierBrokenError,
    CountMismatchError,
    DoubleBarrier,
    WaitTimeoutError,
)
from zkcoord.server import EmbeddedServer

pytestmark = [
    pytest.mark.servers("embedded", "real"),
    pytest.mark.usefixtures("barrier_front", "barrier_protocol"),
]


def test_members_enter_and_leave_together_round_after_round(make_coordinator, zk, path):
    members = [DoubleBarrier(path, 3, client=make_coordinator()) for _ in range(3)]
    for _ in range(2):
        entering = [in_thread(member.enter) for member in members[:2]]
        wait_until(lambda: 2 == len(alive(zk, path)))
        assert not any(one.done() for one in entering)
        members[2].enter(timeout=PATIENCE_S)
        for one in entering:
            one.result(PATIENCE_S)

        leaving = [in_thread(member.leave) for member in members[:2]]
        with pytest.raises(AlreadyHeldError):
            members[2].enter()
        assert not any(one.done() for one in leaving)
        members[2].leave(timeout=PATIENCE_S)
        for one in leaving:
            one.result(PATIENCE_S)
        assert [] == zk.get_children(path)
    with pytest.raises(AlreadyHeldError):
        members[0].leave()


@pytest.mark.timing
def test_the_permission_to_delete_is_not_needed(make_coordinator, zk, path):
    zk.ensure_path(path)
    zk.set_acls(path, [make_acl("world", "anyone", read=True, write=True, create=True, admin=True)])
    hasty, *members = [DoubleBarrier(path, 2, client=make_coordinator()) for _ in range(3)]
    try:
        with pytest.raises(WaitTimeoutError, match="not all 2 members came"):
            hasty.enter(timeout=0)
        assert not entrants(zk, path)
        for method in ("enter", "leave") * 2:
            for call in [in_thread(getattr(member, method)) for member in members]:
                call.result(PATIENCE_S)
    finally:
        zk.set_acls(path, OPEN_ACL_UNSAFE)


@pytest.mark.timing
def test_one_object_is_one_member(make_coordinator, zk, path):
    shared, other = (DoubleBarrier(path, 2, client=make_coordinator()) for _ in range(2))
    entering = in_thread(shared.enter)
    wait_until(lambda: 1 == len(alive(zk, path)))
    with pytest.raises(AlreadyHeldError, match="an object for each"):
        shared.enter(timeout=PATIENCE_S)
    other.enter(timeout=PATIENCE_S)
    entering.result(PATIENCE_S)
    leaving = in_thread(shared.leave)
    other.leave(timeout=PATIENCE_S)
    leaving.result(PATIENCE_S)
    with pytest.raises(ConfigError):
        shared.enter(timeout=-1)
    with pytest.raises(WaitTimeoutError):
        shared.enter(timeout=0.1)


@pytest.mark.timing
@pytest.mark.servers("embedded")  # where it takes its time
def test_who_waits_in_vain_leaves_nothing_and_the_others_go_on_without(make_coordinator, zk, path):
    with pytest.raises(WaitTimeoutError, match="not all 2 members came within"):
        DoubleBarrier(path, 2, client=make_coordinator()).enter(timeout=1.0)
    assert [] == zk.get_children(path)
    dead = make_coordinator()
    waiting = in_thread(lambda: DoubleBarrier(path, 2, client=dead).enter(timeout=PATIENCE_S))
    wait_until(lambda: zk.get_children(path))
    dead.close()
    wait_until(lambda: [] == zk.get_children(path))

    members = [DoubleBarrier(path, 2, client=make_coordinator()) for _ in range(2)]
    entering = [in_thread(lambda member=member: member.enter(timeout=PATIENCE_S)) for member in members]

    for one in entering:
        one.result(PATIENCE_S)
    assert waiting.exception(PATIENCE_S) is not None


def test_who_dies_inside_breaks_the_round_for_all_others(make_coordinator, zk, path):
    mortal = make_coordinator()
    members = [
        DoubleBarrier(path, 3, client=client) for client in (make_coordinator(), make_coordinator(), mortal)
    ]
    for one in [in_thread(lambda member=member: member.enter(timeout=PATIENCE_S)) for member in members]:
        one.result(PATIENCE_S)
    leaving = in_thread(members[0].leave)
    wait_until(lambda: leavers(zk, path))

    mortal.close()

    for one in (leaving, in_thread(members[1].leave)):
        error = one.exception(PATIENCE_S)
        assert isinstance(error, BarrierBrokenError), error
        assert (members[2]._me,) == error.missing
    wait_until(lambda: [] == zk.get_children(path))


def test_a_new_round_begins_though_all_members_of_the_last_one_have_died(make_coordinator, zk, path):
    doomed = make_coordinator()
    dead = [DoubleBarrier(path, 2, client=doomed) for _ in range(2)]
    for entering in [in_thread(member.enter) for member in dead]:
        entering.result(PATIENCE_S)
    doomed.close()

    coordinator = make_coordinator()
    members = [DoubleBarrier(path, 2, client=coordinator) for _ in range(2)]
    for act in ("enter", "leave"):
        for each in [in_thread(getattr(member, act)) for member in members]:
            each.result(PATIENCE_S)


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_who_raises_or_gives_up_breaks_the_round_for_all_others(make_coordinator, zk, path):
    def fail():
        with DoubleBarrier(path, 2, client=make_coordinator()).inside(timeout=PATIENCE_S):
            raise ZeroDivisionError

    def work(timeout):
        with DoubleBarrier(path, 2, client=make_coordinator()).inside(timeout=timeout):
            pass

    failing, working = in_thread(fail), in_thread(lambda: work(PATIENCE_S))
    assert isinstance(failing.exception(PATIENCE_S), ZeroDivisionError)
    assert isinstance(working.exception(PATIENCE_S), BarrierBrokenError)

    patient, hasty = (DoubleBarrier(path, 2, client=make_coordinator()) for _ in range(2))
    entering = in_thread(lambda: patient.enter(timeout=PATIENCE_S))
    hasty.enter(timeout=PATIENCE_S)
    entering.result(PATIENCE_S)
    with pytest.raises(BarrierBrokenError):
        hasty.leave(timeout=1.0)
    with pytest.raises(BarrierBrokenError):
        patient.leave(timeout=PATIENCE_S)
    assert [] == zk.get_children(path)


def test_a_session_that_ends_while_waiting_is_made_up_for(make_coordinator, hosts, zk, path):
    coordinator = make_coordinator()
    entering = in_thread(lambda: DoubleBarrier(path, 2, client=coordinator).enter(timeout=PATIENCE_S))
    wait_until(lambda: zk.exists(path) and zk.get_children(path))
    end_session(coordinator.client, hosts)
    wait_until(lambda: zk.get_children(path))

    DoubleBarrier(path, 2, client=make_coordinator()).enter(timeout=PATIENCE_S)

    entering.result(PATIENCE_S)


def test_wrong_use(make_coordinator, coordinator, path):
    for count in (0, 501, True, "2"):
        with pytest.raises(ConfigError):
            DoubleBarrier(path, count, client=coordinator)
    with DoubleBarrier(path, 1, client=coordinator).inside(timeout=PATIENCE_S):
        pass
    with pytest.raises(CountMismatchError, match="has 1 members, not 3"):
        DoubleBarrier(path, 3, client=coordinator).enter(timeout=PATIENCE_S)
    with ZkLock(f"{path}-lock", client=coordinator, timeout=10.0), pytest.raises(QueueConflictError):
        DoubleBarrier(f"{path}-lock", 2, client=coordinator).enter(timeout=PATIENCE_S)


def is_asleep():
    """Whether the main thread waits for a change: kazoo swallows what interrupts it while it sends."""
    frame, names = frame_of(threading.main_thread()), []
    while frame is not None:
        names.append(frame.f_code.co_name)
        frame = frame.f_back
    return any(call in pairwise(names) for call in [("wait_until", "__next__"), ("wait_until", "wait")])


def test_a_barrier_that_somebody_deletes_breaks_the_round(make_coordinator, zk, path):
    members = [DoubleBarrier(path, 2, client=make_coordinator()) for _ in range(2)]
    for entering in [in_thread(member.enter) for member in members]:
        entering.result(PATIENCE_S)
    zk.delete(path, recursive=True)
    for leaving in [in_thread(member.leave) for member in members]:
        with pytest.raises(BarrierBrokenError):
            leaving.result(PATIENCE_S)


@pytest.mark.servers("embedded")
@pytest.mark.parametrize("state", ["entering", "leaving"])
def test_an_interrupted_thread_breaks_the_round_that_it_is_in(make_coordinator, zk, path, state):
    member, other = (recipes.DoubleBarrier(path, 2, client=make_coordinator()) for _ in range(2))
    if state == "leaving":
        entering = in_thread(member.enter)
        other.enter(timeout=PATIENCE_S)
        entering.result(PATIENCE_S)

    def interrupt(signal, frame):
        if state == "entering":
            other.enter(timeout=PATIENCE_S)  # the last one to come: the round begins
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        has_come = entrants if state == "entering" else leavers
        waits = in_thread(lambda: wait_until(lambda: has_come(zk, path) and is_asleep()))
        waits.add_done_callback(lambda _: signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1))
        with pytest.raises(KeyboardInterrupt):
            member.enter() if state == "entering" else member.leave()
        waits.result(PATIENCE_S)
    finally:
        signal.signal(signal.SIGUSR1, before)

    with suppress(BarrierBrokenError) if state == "leaving" else pytest.raises(BarrierBrokenError):
        other.leave(timeout=PATIENCE_S)


@pytest.mark.servers("embedded")
@pytest.mark.parametrize("state", ["waiting", "inside", "leaving"])
def test_a_cancelled_task_leaves_nothing_and_breaks_the_round_that_it_is_in(
    make_coordinator, zk, path, state
):
    async def work():
        member = AsyncDoubleBarrier(path, 2, client=make_coordinator())
        other = AsyncDoubleBarrier(path, 2, client=make_coordinator())

        async def take_part():
            async with member.inside():
                if state == "inside":
                    await asyncio.Event().wait()

        task = asyncio.create_task(take_part())
        if state != "waiting":
            await other.enter(timeout=PATIENCE_S)
        is_reached = {"waiting": entrants, "inside": has_begun, "leaving": leavers}[state]
        await asyncio.to_thread(wait_until, lambda: is_reached(zk, path))
        await asyncio.sleep(0.05)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        if state == "leaving":  # it had come to leave, so the other one may be in time to end it well
            with suppress(BarrierBrokenError):
                await other.leave(timeout=PATIENCE_S)
        elif state == "inside":
            with pytest.raises(BarrierBrokenError):
                await other.leave(timeout=PATIENCE_S)
        await asyncio.to_thread(wait_until, lambda: [] == zk.get_children(path))

    asyncio.run(work())


@pytest.mark.timing
def test_what_is_done_in_the_background_ends_with_its_coordinator(server):
    with Coordinator(server.hosts, session_timeout=4.0) as coordinator:
        coordinator.connect(PATIENCE_S)
        server.stop()
        with pytest.raises(ConnectionLostError):
            DoubleBarrier("/barrier", 2, client=coordinator).enter(timeout=0.1)
        assert "zkcoord-delete" in {thread.name for thread in threading.enumerate()}
    wait_until(lambda: "zkcoord-delete" not in {thread.name for thread in threading.enumerate()})


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_what_cannot_be_deleted_keeps_no_thread_after_the_end_of_the_coordinator(path):
    with EmbeddedServer() as server, Coordinator(server.hosts) as coordinator:
        member = DoubleBarrier(path, 2, client=coordinator)
        entering = in_thread(lambda: member.enter(timeout=1.0))
        wait_until(lambda: znodes.children(path, client=coordinator))
        server.stop()
        with pytest.raises(ConnectionLostError):
            entering.result(PATIENCE_S)

    wait_until(lambda: "zkcoord-delete" not in {thread.name for thread in threading.enumerate()})


@pytest.mark.timing
def test_no_server(path):
    with Coordinator("127.0.0.1:1") as coordinator, pytest.raises(ConnectionLostError):
        DoubleBarrier(path, 2, client=coordinator).enter(timeout=0.2)

"""`AsyncLeaderElection` where it differs: a term's end cancels what leads. The rest is in `test_leader_election`."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
from kazoo.client import KazooClient

from tests.support.faults.sessions import end_session, members
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import (
    AcquireCancelledError,
    ConfigError,
    Coordinator,
    GrantLostError,
)
from zkcoord.recipes import AsyncLeaderElection, AsyncTerm

pytestmark = pytest.mark.servers("embedded", "real")


def play(work: Callable[[], Awaitable[None]]) -> None:
    """Run it on a loop of its own; nothing may be left on that."""

    async def bounded() -> None:
        async with asyncio.timeout(3 * PATIENCE_S):
            await work()
        assert {asyncio.current_task()} == asyncio.all_tasks()

    asyncio.run(bounded(), debug=True)


async def no_members(zk: KazooClient, path: str, count: int = 0) -> None:
    await asyncio.to_thread(wait_until, lambda: count == len(members(zk, path)))


def test_a_lost_term_cancels_the_function_and_the_candidate_queues_again(
    coordinator: Coordinator, hosts: str, zk: KazooClient, path: str
) -> None:
    async def work() -> None:
        election = AsyncLeaderElection(path, client=coordinator)
        tokens: list[int] = []
        cancelled: list[bool] = []

        async def lead(term: AsyncTerm) -> None:
            tokens.append(term.token)
            if len(tokens) == 3:
                assert not await election.stop()
                await asyncio.sleep(0)  # from the function itself it is not cancelled
                assert term.lost.is_set()
                return
            try:
                if len(tokens) == 1:
                    await asyncio.to_thread(end_session, coordinator.client, hosts)
                else:
                    await asyncio.to_thread(zk.delete, f"{path}/{members(zk, path)[0]}")
                await asyncio.sleep(PATIENCE_S)
            except asyncio.CancelledError:
                cancelled.append(term.lost.is_set())
                raise

        await election.run(lead)
        assert [True, True] == cancelled
        assert 3 == len(set(tokens))
        assert sorted(tokens) == tokens

    play(work)


def test_a_lost_term_cancels_the_body_and_comes_out_as_its_loss(
    coordinator: Coordinator, hosts: str, path: str
) -> None:
    async def work() -> None:
        async def lead() -> None:
            async with AsyncLeaderElection(path, client=coordinator).lead():
                await asyncio.to_thread(end_session, coordinator.client, hosts)
                await asyncio.sleep(PATIENCE_S)

        with pytest.raises(GrantLostError):
            await lead()
        task = asyncio.current_task()
        assert task is not None
        assert 0 == task.cancelling()

    play(work)


def test_stop_cancels_a_waiting_and_a_leading_candidate(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    async def work() -> None:
        leading, waiting, entering = (AsyncLeaderElection(path, client=make_coordinator()) for _ in "abc")
        started = asyncio.Event()

        async def lead(term: AsyncTerm) -> None:
            started.set()
            await asyncio.Event().wait()

        async def enter() -> None:
            async with entering.lead():
                pass

        leads = asyncio.create_task(leading.run(lead))
        await started.wait()
        waits = [asyncio.create_task(waiting.run(lead)), asyncio.create_task(enter())]
        await no_members(zk, path, 3)
        assert await entering.stop()
        with pytest.raises(AcquireCancelledError):
            await waits[1]
        assert await waiting.stop()
        await waits[0]
        await no_members(zk, path, 1)
        assert await leading.stop()
        await leads
        await no_members(zk, path)
        await leading.run(lead)  # at once
        with pytest.raises(AcquireCancelledError, match="make a new one"):
            async with leading.lead():
                pass

    play(work)


@pytest.mark.timing
@pytest.mark.parametrize("state", ["waiting", "leading"])
def test_cancelling_the_campaign_gives_everything_up(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str, state: str
) -> None:
    async def work() -> None:
        ahead = AsyncLeaderElection(path, client=make_coordinator())
        election = AsyncLeaderElection(path, client=make_coordinator())
        started = asyncio.Event()

        async def lead(term: AsyncTerm) -> None:
            started.set()
            await asyncio.Event().wait()

        async def campaign() -> None:
            running = asyncio.create_task(election.run(lead))
            await (no_members(zk, path, 2) if state == "waiting" else started.wait())
            running.cancel()
            with pytest.raises(asyncio.CancelledError):
                await running

        if state == "waiting":
            async with ahead.lead():
                await campaign()
                await no_members(zk, path, 1)
        else:
            await campaign()
        await no_members(zk, path)
        async with election.lead(timeout=5.0):  # it is free for another campaign
            pass

    play(work)


def test_a_function_that_swallows_its_cancellation_is_reported(
    coordinator: Coordinator, hosts: str, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        election = AsyncLeaderElection(path, client=coordinator, grace=0.05)
        go_on = asyncio.Event()
        terms: list[AsyncTerm] = []

        async def lead(term: AsyncTerm) -> None:
            terms.append(term)
            if len(terms) == 1:
                ending = asyncio.create_task(asyncio.to_thread(end_session, coordinator.client, hosts))
                while not go_on.is_set():
                    with suppress(asyncio.CancelledError):
                        await go_on.wait()
                await ending
            else:
                await election.stop()

        running = asyncio.create_task(election.run(lead))
        while "must return when term.lost is set" not in caplog.text:
            await asyncio.sleep(0.01)
        assert not await election.stop(0.1)
        assert 1 == len(terms)
        go_on.set()
        await running
        assert 1 == len(terms)

    play(work)


def test_a_cancellation_is_not_lost_in_a_stop(coordinator: Coordinator, path: str) -> None:
    async def work() -> None:
        election = AsyncLeaderElection(path, client=coordinator)
        is_leading = asyncio.Event()

        async def lead(term: AsyncTerm) -> None:
            is_leading.set()
            await asyncio.sleep(PATIENCE_S)

        running = asyncio.create_task(election.run(lead))
        await is_leading.wait()
        stopping = asyncio.create_task(election.stop())
        await asyncio.sleep(0)  # now `stop` is about to cancel the function, too
        running.cancel()
        await asyncio.wait([running])
        assert running.cancelled()
        assert await stopping

    play(work)


def test_nothing_runs_on_after_a_lost_term(coordinator: Coordinator, hosts: str, path: str) -> None:
    async def work() -> None:
        election = AsyncLeaderElection(path, client=coordinator, on_lost="signal")

        async def lead(term: AsyncTerm) -> None:
            await asyncio.to_thread(end_session, coordinator.client, hosts)
            await term.lost.wait()
            await election.stop()

        await election.run(lead)

    play(work)


def test_a_time_out_of_the_function_is_its_own_error(
    coordinator: Coordinator, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        election = AsyncLeaderElection(path, client=coordinator)
        calls: list[int] = []

        async def lead(term: AsyncTerm) -> None:
            calls.append(term.token)
            if len(calls) == 2:
                await election.stop()
            else:
                raise TimeoutError("of the function")

        await election.run(lead)
        assert 2 == len(calls)

    with caplog.at_level(logging.ERROR, "zkcoord.recipes"):
        play(work)
    assert "of the function" in caplog.text


def test_a_function_that_awaits_what_was_cancelled_ends_no_campaign(
    coordinator: Coordinator, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        election = AsyncLeaderElection(path, client=coordinator)
        tokens: list[int] = []

        async def lead(term: AsyncTerm) -> None:
            tokens.append(term.token)
            if len(tokens) == 2:
                await election.stop()
                return
            sleeping = asyncio.create_task(asyncio.sleep(PATIENCE_S))
            sleeping.cancel()
            await sleeping

        await election.run(lead)
        assert 2 == len(set(tokens))

    play(work)
    assert 1 == caplog.text.count("election.failed")


def test_the_error_of_the_function_is_logged_although_the_campaign_is_cancelled_at_the_same_time(
    coordinator: Coordinator, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        election = AsyncLeaderElection(path, client=coordinator)

        async def lead(term: AsyncTerm) -> None:
            asyncio.get_running_loop().call_soon(campaign.cancel)
            raise ZeroDivisionError

        campaign = asyncio.create_task(election.run(lead))
        with pytest.raises(asyncio.CancelledError):
            await campaign

    play(work)
    assert ["election.failed"] == [record.getMessage().partition(":")[0] for record in caplog.records]


def test_a_task_group_that_failed_in_one_term_harms_no_later_one(coordinator: Coordinator, path: str) -> None:
    async def work() -> None:
        election = AsyncLeaderElection(path, client=coordinator)
        is_late = asyncio.Event()

        async def fail() -> None:
            raise ZeroDivisionError

        async def lead(term: AsyncTerm) -> None:
            if not tokens:
                tokens.append(term.token)
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
            try:
                async with asyncio.timeout(0):
                    await asyncio.Event().wait()
            except TimeoutError:
                is_late.set()
            await asyncio.Event().wait()

        async def campaign() -> None:
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
            await election.run(lead)

        tokens: list[int] = []
        running = asyncio.create_task(campaign())
        await asyncio.wait([running, asyncio.create_task(is_late.wait())], return_when="FIRST_COMPLETED")
        assert await election.stop()
        await running

    play(work)


def test_wrong_use(coordinator: Coordinator, path: str) -> None:
    async def work() -> None:
        with pytest.raises(ConfigError, match="on_lost"):
            AsyncLeaderElection(path, client=coordinator, on_lost="ignore")
        with pytest.raises(ConfigError, match="coroutine function"):
            await AsyncLeaderElection(path, client=coordinator).run(lambda term: None)  # type: ignore[arg-type,return-value]

    play(work)


def test_an_observer_of_a_lease_store_names_no_leader_during_an_outage(virtual, memory):
    async def main():
        leaders = AsyncLeaderElection("/a", client=memory.url).observe()
        async with AsyncLeaderElection("/a", client=memory.url).lead() as term:
            assert term.token == (await anext(leaders)).token
            memory.go_down(5.5)
            assert [None, term.token] == [await anext(leaders), (await anext(leaders)).token]
        await leaders.aclose()

    asyncio.run(main())


def test_records_have_events_and_tasks_have_names(virtual, memory, caplog):
    election, names = AsyncLeaderElection("/a", client=memory.url), []

    async def lead(term):
        await asyncio.sleep(0)
        names.extend(task.get_name() for task in asyncio.all_tasks())
        await election.stop()
        raise KeyError

    asyncio.run(election.run(lead))

    (record,) = (one for one in caplog.records if one.name == "zkcoord.recipes.leader_election")
    token = record.zkcoord_fields["token"]
    assert ("election.failed", {"path": "/a", "token": token}) == (
        record.zkcoord_event,
        record.zkcoord_fields,
    )
    assert f"election.failed: /a, token {token}" == record.getMessage()
    assert {"zkcoord-leader /a", "zkcoord-overdue /a"} <= set(names)

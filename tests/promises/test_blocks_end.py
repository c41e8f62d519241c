"""
One rule for every block of a task that zkcoord ends: it does end, and its cleanup has 10 s, however that is protected.

Locks, elections and jobs run in virtual time. Partitioners need ZooKeeper, so their seconds are shortened.
"""

import asyncio
import logging
import uuid
from contextlib import contextmanager, suppress
from functools import partial

import anyio
import pytest

from tests.support.virtual_time.faulty_store import AsyncMemoryLock
from tests.support.waiting import PATIENCE_S
from zkcoord import AsyncZkLock, Coordinator, GrantLostError
from zkcoord._core.status import LossReason
from zkcoord._runtime import cancellation
from zkcoord._runtime.callbacks import wait_logged
from zkcoord.recipes import AsyncLeaderElection, AsyncPartitioner, AsyncScheduler, once


class Subject:
    """
    Runs ``body(subject)`` as a block of one kind, once.

    Attributes:
        unit: the length of one second.
        grant, signal: the block's grant, and the event that tells it to stop.
        stop: of the recipe.
    """

    def __init__(self, kind, client, lock, unit, path):
        self.kind, self.client, self.unit, self.path = kind, client, unit, path
        self.lock = lambda name: lock(f"{path}/{name}", client=client)
        self.began, self.ended = asyncio.Event(), asyncio.Event()
        self.is_clean, self.cleanup_s = False, 4
        self.others = []  # grants of further locks in the block, which are lost with its own

    async def run(self, body):
        async def block(grant, signal):
            if self.began.is_set():  # a later term or attempt
                await asyncio.Event().wait()
            self.grant, self.signal = grant, signal
            try:
                await body(self)
            finally:
                self.ended_at = asyncio.get_running_loop().time()
                self.ended.set()

        if self.kind == "lock":
            with pytest.raises(GrantLostError):
                async with self.lock("block") as grant:
                    await block(grant, grant.lost)
        elif self.kind == "election":
            election = AsyncLeaderElection(self.path, client=self.client)
            self.stop = election.stop
            await election.run(lambda term: block(term.grant, term.lost))
        elif self.kind == "partitioner":
            partitioner = AsyncPartitioner(self.path, 1, client=self.client)
            self.stop = partitioner.stop
            await partitioner.run(lambda shard: block(shard.term.grant, shard.lost))
        else:

            @once(self.path, slot="1m" if self.unit == 1 else "1s", client=self.client, grant="grant")
            async def job(*, grant):
                await block(grant, grant.lost)

            scheduler = AsyncScheduler(job)
            self.stop = scheduler.stop
            await scheduler.run()

    async def work(self):
        self.began.set()
        await asyncio.Event().wait()

    async def clean_up(self, seconds=None):
        await self.sleep(seconds or self.cleanup_s)
        self.is_clean = True

    async def sleep(self, seconds):
        await asyncio.sleep(seconds * self.unit)

    def lose(self):
        for grant in (self.grant, *self.others):
            grant._hold.lose(LossReason.DELETED)


KINDS = ["lock", "election", "job", "partitioner"]


@contextmanager
def on_zookeeper(kind, server):
    with Coordinator(server.hosts) as coordinator:
        yield Subject(kind, coordinator, AsyncZkLock, 0.01, f"/block-{uuid.uuid4().hex}")


each_kind = pytest.mark.parametrize("subject", KINDS, indirect=True)


@pytest.fixture
def subject(request):
    if request.param == "partitioner":
        with on_zookeeper(request.param, request.getfixturevalue("embedded_server")) as subject:
            yield subject
    else:
        yield Subject(request.param, request.getfixturevalue("memory").url, AsyncMemoryLock, 1.0, "/block")


@pytest.fixture
def to_scale(subject, monkeypatch):
    """The time for the cleanup is counted in the subject's seconds, too."""
    monkeypatch.setattr(cancellation, "CLEANUP_S", cancellation.CLEANUP_S * subject.unit)


def play(subject, body, ending):
    """Run the block until it works, and then end it. Return for how many seconds it has gone on."""

    async def run():
        with subject.scope:
            await subject.run(body)

    async def main():
        subject.scope = anyio.CancelScope()
        subject.task = asyncio.create_task(run())
        async with asyncio.timeout(max(PATIENCE_S, 300 * subject.unit)):
            await subject.began.wait()
            began_at = asyncio.get_running_loop().time()
            await ending(subject)
            await subject.ended.wait()
            if subject.kind != "lock":
                await subject.stop(None if ending in (plain_stop, signal_handler) else 0)
            with suppress(asyncio.CancelledError):
                await subject.task
        assert subject.task.cancelling() == (ending is cancel_then_loss), "each of zkcoord's is taken back"
        if body not in (swallowing, swallowing_nearly_always):
            assert subject.task.cancelled() == (ending is cancel_then_loss)
        return (subject.ended_at - began_at) / subject.unit

    return asyncio.run(main())


def overdue(caplog):
    wait_logged(PATIENCE_S)
    return [
        one for one in caplog.records if "block.overdue" in one.message and one.levelno == logging.WARNING
    ]


# --- how a block is told to end


async def loss(subject):
    subject.lose()


async def stop(subject, timeout_s=1):
    await subject.stop(timeout_s and timeout_s * subject.unit)


async def stop_twice(subject):
    await stop(subject)
    await stop(subject)


async def loss_then_stop(subject):
    subject.lose()
    await subject.sleep(1)
    await stop(subject)


async def stop_then_loss(subject):
    await stop(subject)
    await subject.sleep(1)
    subject.lose()


async def cancel_then_loss(subject):
    subject.task.cancel()
    await subject.sleep(1)
    subject.lose()


async def anyio_then_loss(subject):
    subject.scope.cancel()
    await subject.sleep(1)
    subject.lose()


STOPS = [stop, stop_twice, loss_then_stop, stop_then_loss]
ENDINGS = {
    "lock": [loss, cancel_then_loss],
    "election": [loss, cancel_then_loss, *STOPS],
    "partitioner": [loss, cancel_then_loss, *STOPS],
    "job": [loss, *STOPS],  # A scheduler that is cancelled lets its jobs finish.
}
each_ending = pytest.mark.parametrize(
    ("subject", "ending"), [(kind, one) for kind in KINDS for one in ENDINGS[kind]], indirect=["subject"]
)


# --- how users protect their cleanup


async def in_finally(subject, seconds=None):
    try:
        await subject.work()
    finally:
        await subject.clean_up(seconds)


async def after_except(subject):
    with suppress(asyncio.CancelledError):
        await subject.work()
    await subject.clean_up()


async def asyncio_shield(subject):
    try:
        await subject.work()
    finally:
        await asyncio.shield(subject.clean_up())


async def asyncio_timeout(subject):
    try:
        await subject.work()
    finally:
        async with asyncio.timeout(5000 * subject.unit):
            await subject.clean_up()


async def anyio_shield(subject):
    try:
        await subject.work()
    finally:
        with anyio.CancelScope(shield=True):
            await subject.clean_up()


async def task_group(subject):
    async with asyncio.TaskGroup() as group:
        group.create_task(in_finally(subject))


async def gathered(subject):
    await asyncio.gather(in_finally(subject))


async def inside_a_nested_lock(subject):
    async with subject.lock("inner") as grant:
        subject.others.append(grant)
        await in_finally(subject)


async def around_a_nested_lock(subject):
    try:
        async with subject.lock("inner") as grant:
            subject.others.append(grant)
            await subject.work()
    finally:
        await subject.clean_up()


async def under_a_new_lock(subject):
    try:
        await subject.work()
    finally:
        async with subject.lock("cleanup"):
            await subject.clean_up()


async def locks_in_a_task_group(subject):
    async with asyncio.TaskGroup() as group:
        group.create_task(inside_a_nested_lock(subject))


async def after_waiting_for_the_signal(subject):
    try:
        subject.began.set()
        await subject.signal.wait()
    finally:
        await subject.clean_up()


PROTECTIONS = [
    in_finally,
    after_except,
    asyncio_shield,
    asyncio_timeout,
    anyio_shield,
    task_group,
    gathered,
    inside_a_nested_lock,
    around_a_nested_lock,
    under_a_new_lock,
    locks_in_a_task_group,
    after_waiting_for_the_signal,
]


@each_ending
@pytest.mark.parametrize("body", PROTECTIONS)
def test_cleanup_is_not_cut_short(subject, body, ending, caplog):
    if (subject.kind, body, ending) == ("lock", after_except, cancel_then_loss):
        pytest.skip("this block has swallowed the program's own cancellation, and is at work again")
    play(subject, body, ending)

    assert subject.is_clean
    assert [] == overdue(caplog)


@pytest.mark.parametrize("kind", KINDS)
def test_a_shield_holds_against_the_repeated_cancellations_of_anyio(kind, embedded_server):
    """They keep the loop busy, so virtual time would stand still."""
    with on_zookeeper(kind, embedded_server) as subject:
        play(subject, anyio_shield, anyio_then_loss)

    assert subject.is_clean


class Proxy:
    """Passes for a coroutine, as the proxy of a monitoring agent does."""

    def __init__(self, coroutine):
        self.__wrapped__ = coroutine

    def __getattr__(self, name):
        return getattr(self.__wrapped__, name)

    def __await__(self):
        return self

    def __next__(self):
        return self.send(None)


@pytest.mark.parametrize(
    "wrap", [lambda one: one, Proxy, lambda one: Proxy(Proxy(one))], ids=["plain", "proxy", "two proxies"]
)
@each_kind
def test_cleanup_after_check_has_raised_is_not_cut_short(subject, wrap):
    async def body(subject):
        try:
            subject.began.set()
            await subject.sleep(1)
            subject.lose()
            subject.grant.check()
        finally:
            await subject.clean_up()

    play(subject, lambda subject: wrap(body(subject)), lambda subject: subject.sleep(0))

    assert subject.is_clean


@pytest.mark.parametrize("is_inner_first", [True, False])
@each_kind
def test_nested_locks_that_are_lost_one_after_the_other_cancel_once(subject, is_inner_first):
    async def body(subject):
        try:
            await inside_a_nested_lock(subject)
        finally:
            has_cleaned_inside, subject.is_clean = subject.is_clean, False
            await subject.clean_up()
            subject.is_clean = has_cleaned_inside

    async def ending(subject):
        for grant in [subject.grant, *subject.others][:: -1 if is_inner_first else 1]:
            grant._hold.lose(LossReason.DELETED)
            await subject.sleep(1)

    play(subject, body, ending)

    assert subject.is_clean


@pytest.mark.parametrize("subject", ["election", "partitioner"], indirect=True)
@pytest.mark.parametrize("timeout_s", [3000, None])
@pytest.mark.parametrize("is_awaited", [True, False])
def test_a_longer_timeout_of_stop_is_time_for_the_cleanup(subject, to_scale, timeout_s, is_awaited):
    async def ending(subject):
        if is_awaited:
            await stop(subject, timeout_s)
        else:  # as a signal handler does
            subject.stop(timeout_s and timeout_s * subject.unit)

    play(subject, partial(in_finally, seconds=14), ending)

    assert subject.is_clean


# --- a block ends


async def swallowing(subject):
    for _ in range(3):
        with suppress(asyncio.CancelledError):
            await subject.work()
    await subject.work()


async def swallowing_nearly_always(subject):
    """Only a cancellation that comes right after another one ends it."""
    while True:
        with suppress(asyncio.CancelledError):
            await subject.work()
        await asyncio.sleep(0)


async def hanging(subject):
    await in_finally(subject, seconds=10**6)


@each_ending
@pytest.mark.parametrize("body", [swallowing, swallowing_nearly_always, hanging])
def test_a_block_that_goes_on_is_cancelled_again_after_ten_seconds(subject, to_scale, body, ending, caplog):
    lasted_s = play(subject, body, ending)

    assert 10 <= lasted_s < (13 if subject.unit == 1 else 10**6)
    assert overdue(caplog)


async def in_a_group(body, subject):
    async with asyncio.TaskGroup() as group:
        group.create_task(body(subject))


async def in_a_gather(body, subject):
    await asyncio.gather(body(subject))


async def in_a_task(body, subject):
    await asyncio.create_task(body(subject))


@each_kind
@pytest.mark.parametrize("around", [None, in_a_group, in_a_gather, in_a_task])
def test_a_task_of_a_group_is_cancelled_again_too(subject, to_scale, around):
    """A `TaskGroup` passes on only its first cancellation, and then waits for its tasks forever."""
    body = partial(in_a_group, swallowing)

    lasted_s = play(subject, partial(around, body) if around else body, loss)

    assert 10 <= lasted_s < (13 if subject.unit == 1 else 10**6)


# --- without a timeout, a leader or shard that holds its lock has no limit for its cleanup

each_recipe = pytest.mark.parametrize("subject", ["election", "partitioner"], indirect=True)


async def plain_stop(subject):
    await subject.stop()


async def signal_handler(subject):
    subject.stop()


async def retrying(subject):
    try:
        await subject.work()
    finally:
        try:
            raise OSError
        except OSError:
            await subject.clean_up()


async def with_helpers(subject):
    try:
        await subject.work()
    finally:
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.wait_for(subject.clean_up(), 10**6))


@each_recipe
@pytest.mark.parametrize("ending", [plain_stop, signal_handler])
@pytest.mark.parametrize(
    "body", [*(one for one in PROTECTIONS if one is not after_except), retrying, with_helpers]
)
def test_stop_without_a_timeout_waits_for_any_cleanup(subject, to_scale, body, ending, caplog):
    subject.cleanup_s = 30
    play(subject, body, ending)

    assert subject.is_clean
    assert [] == overdue(caplog)


@each_recipe
@pytest.mark.parametrize("around", [None, in_a_group, in_a_gather, in_a_task])
@pytest.mark.parametrize("body", [swallowing, swallowing_nearly_always])
def test_stop_without_a_timeout_ends_a_block_that_has_swallowed_it(subject, to_scale, body, around, caplog):
    lasted_s = play(subject, partial(around, body) if around else body, signal_handler)

    assert 10 <= lasted_s < (13 if subject.unit == 1 else 10**6)
    assert overdue(caplog)


@each_recipe
def test_a_task_that_has_swallowed_it_does_not_cost_another_its_cleanup(subject, to_scale):
    async def body(subject):
        async with asyncio.TaskGroup() as group:
            group.create_task(swallowing(subject))
            group.create_task(in_finally(subject, seconds=40))

    play(subject, body, signal_handler)

    assert subject.is_clean


@each_recipe
@pytest.mark.parametrize("then", [loss, stop])
def test_a_loss_or_a_timeout_limits_that_cleanup_again(subject, to_scale, then):
    async def ending(subject):
        subject.stop()
        await subject.sleep(20)
        await then(subject)

    assert 20 <= play(subject, hanging, ending) < (33 if subject.unit == 1 else 10**6)


@each_kind
def test_the_warning_comes_once_and_names_the_lock(subject, to_scale, caplog):
    play(subject, swallowing, loss)

    (warning,) = overdue(caplog)
    assert f"{subject.grant.path} is lost" in warning.message


def test_a_revoked_leader_ends_even_if_its_cleanup_is_long(embedded_server, monkeypatch):
    monkeypatch.setattr(cancellation, "CLEANUP_S", 0.1)

    async def revoke(subject):
        subject.grant._hold.revoke("please")

    with on_zookeeper("election", embedded_server) as subject:
        play(subject, partial(in_finally, seconds=800), revoke)

    assert not subject.is_clean


@pytest.mark.parametrize("is_deaf", [True, False])
def test_a_shard_that_moves_ends_too(embedded_server, monkeypatch, is_deaf):
    monkeypatch.setattr(cancellation, "CLEANUP_S", 0.1)

    async def main(client):
        taken_over = asyncio.Event()

        async def stuck(shard):
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.Event().wait()

        async def deaf(shard):
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            await asyncio.Event().wait()

        async def newcomer(shard):
            taken_over.set()
            await shard.lost.wait()

        first, second = (AsyncPartitioner("/moving", 2, client=client) for _ in range(2))
        async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as group:
            group.create_task(first.run(deaf if is_deaf else stuck))
            while len(first.owned()) < 2:
                await asyncio.sleep(0.01)
            group.create_task(second.run(newcomer))
            await taken_over.wait()
            await asyncio.gather(first.stop(0), second.stop(0))

    with Coordinator(embedded_server.hosts) as coordinator:
        asyncio.run(main(coordinator))


async def after_a_failed_task_group(subject):
    async def fail():
        raise KeyError

    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
    await subject.work()


async def after_its_own_timeout(subject):
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            try:
                await asyncio.Event().wait()
            finally:
                subject.began.set()
                await subject.clean_up(2)
    await subject.work()


@pytest.mark.parametrize("body", [after_a_failed_task_group, after_its_own_timeout])
def test_an_earlier_cancellation_that_is_over_does_not_delay_the_end(virtual, memory, body):
    async def main():
        with suppress(GrantLostError):
            async with subject.lock("a") as grant:
                losing = asyncio.create_task(subject.began.wait())
                losing.add_done_callback(lambda _: grant._hold.lose(LossReason.DELETED))
                began_at = asyncio.get_running_loop().time()
                await body(subject)
        return asyncio.get_running_loop().time() - began_at

    subject = Subject("lock", memory.url, AsyncMemoryLock, 1.0, "/block")
    assert asyncio.run(main()) < 2.1
    assert subject.is_clean == (body is after_its_own_timeout)


def test_a_block_in_the_handler_of_an_earlier_loss_is_cancelled_at_once(virtual, memory):
    async def attempt():
        async with AsyncMemoryLock("/a", client=memory.url, max_hold=1.0):
            await asyncio.Event().wait()

    async def main():
        began_at = asyncio.get_running_loop().time()
        try:
            await attempt()
        except GrantLostError:
            with pytest.raises(GrantLostError):
                await attempt()
        return asyncio.get_running_loop().time() - began_at

    assert asyncio.run(main()) < 3


@pytest.mark.slow
@pytest.mark.parametrize("subject", ["election"], indirect=True)
@pytest.mark.parametrize("body", [locks_in_a_task_group, with_helpers])
def test_a_group_whose_cleanup_has_just_ended_is_no_swallower(subject, body, caplog, monkeypatch):
    """The check runs in each iteration of the loop here, so also between a group's last task and its end."""
    monkeypatch.setattr(cancellation, "_CANCEL_AGAIN_S", 0.0)
    monkeypatch.setattr(cancellation, "CLEANUP_S", 0.001)
    subject.cleanup_s = 0.005
    play(subject, body, signal_handler)

    assert ([], True) == (overdue(caplog), subject.is_clean)

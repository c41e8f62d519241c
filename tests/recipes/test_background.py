"""The rules of `running` and `start` that depend on no store, in virtual time."""

import asyncio
import logging
import pickle
import sys
from functools import partial

import pytest

from tests.support.front_ends.background import RECIPES, UNTIL_LOST, background_for, events
from zkcoord import AcquireCancelledError, ConfigError
from zkcoord._runtime import threads
from zkcoord.recipes import (
    AsyncPartitioner,
    CountMismatchError,
    Group,
    LeaderElection,
    Partitioner,
)

pytestmark = pytest.mark.usefixtures("own_background")

only_election = pytest.mark.parametrize("kind", ["election"])
only_partitioner = pytest.mark.parametrize("kind", ["partitioner"])
only_threads = pytest.mark.parametrize("side", ["threads"])
only_asyncio = pytest.mark.parametrize("side", ["asyncio"])


@pytest.fixture(params=RECIPES)
def kind(request):
    return request.param


@pytest.fixture(params=["threads", "asyncio"])
def side(request):
    return request.param


@pytest.fixture
def background(kind, side, memory):
    with background_for(kind, side) as made:
        made.make = partial(made.make, "/a", client=memory.url)
        made.members = partial(made.members, "/a", memory.url)
        yield made


def check(term):
    term.check()


def raising(error):
    def step(term):
        raise error

    return step


# --- the start


def generator(term):
    yield


async def async_generator(term):
    yield


async def coroutine(term):
    pass


async def without_argument():
    pass


def test_a_wrong_function_is_refused_before_any_request(background, memory, virtual):
    recipe = background.make()
    wrong = [
        None,
        "work",
        lambda: None,
        lambda term, more: None,
        generator,
        async_generator,
        without_argument,
    ]
    if not background.tasks:
        wrong.append(coroutine)

    for function in wrong:
        with pytest.raises(ConfigError, match=r"^function must"):
            recipe.start(function)
        with pytest.raises(ConfigError, match=r"^function must"), recipe.running(function):
            pass
    virtual.sleep(1)
    assert not memory.steps


@only_election
@pytest.mark.parametrize("interval", [0, -1, "60", True, float("nan"), float("inf")])
def test_a_wrong_interval_is_refused_with_and_without_a_client(background, memory, interval):
    for client in (None, memory.url):
        with pytest.raises(ConfigError, match="max_check_interval"):
            background.make(client=client, max_check_interval=interval)
    assert not memory.steps


def test_a_second_start_is_refused_and_leaves_the_first_alone(background, virtual):
    recipe = background.make()
    began = []
    work = background.function(began.append, UNTIL_LOST)
    ended = recipe.start(work)

    for _ in range(2):  # before its first request, and while it works
        with pytest.raises(ConfigError, match="already running"):
            recipe.start(work)
        with pytest.raises(ConfigError, match="already running"), recipe.running(work):
            pass
        virtual.sleep(5)
    assert ([False], False) == ([term.lost.is_set() for term in began], ended.is_set())


def test_a_start_beside_run_is_refused(background, virtual):
    recipe = background.make()
    work = background.function(UNTIL_LOST)
    virtual.host.run(recipe.run, work)
    virtual.sleep(5)

    with pytest.raises(ConfigError, match="already running"):
        recipe.start(work)


def test_an_outage_at_the_start_delays_neither_the_start_nor_a_blocks_end(background, memory, virtual):
    recipe = background.make()
    began = []
    work = background.function(began.append, UNTIL_LOST)
    memory.go_down(45)
    down_at = virtual.now

    with recipe.running(work):
        assert virtual.now < down_at + 0.1
        virtual.sleep(3)
    assert virtual.now < down_at + 15
    ended = recipe.start(work)
    virtual.sleep(70)
    assert (1, False) == (len(began), ended.is_set())


@only_threads
@pytest.mark.parametrize("has_begun", [False, True])
def test_a_start_that_fails_in_a_block_leaves_nothing_running(background, virtual, monkeypatch, has_begun):
    """Ctrl-C can come before or after the thread has begun, and the system may have no thread left."""

    def interrupted(*arguments):
        threads.spawn(*arguments)
        if has_begun:
            virtual.sleep(5)
        raise KeyboardInterrupt

    recipe = background.make()
    began = []
    work = background.function(began.append, UNTIL_LOST)
    with monkeypatch.context() as patch:
        patch.setattr("zkcoord.recipes._background.spawn", interrupted)
        with pytest.raises(KeyboardInterrupt), recipe.running(work):
            pass
    virtual.sleep(5)
    assert () == background.members()

    began.clear()
    with recipe.running(work):
        virtual.sleep(5)
    assert 1 == len(began)


# --- the end


def test_a_blocks_end_waits_for_a_long_cleanup(background, virtual):
    returned = []
    with background.make(grace=1000).running(background.function(UNTIL_LOST, 30, check, returned.append)):
        virtual.sleep(5)

    assert 1 == len(returned)


@only_election
def test_a_blocks_end_waits_for_a_cleanup_that_keeps_checking(background, virtual):
    returned = []
    work = background.function(UNTIL_LOST, *[check, 10] * 10, check, returned.append)
    with background.make(max_check_interval=20).running(work):
        virtual.sleep(5)

    assert 1 == len(returned)


@only_election
@pytest.mark.parametrize(("interval_s", "waits_s"), [(2, 10), (60, 55)])
def test_a_blocks_end_leaves_a_hung_leader_behind(background, virtual, interval_s, waits_s):
    election = background.make(max_check_interval=interval_s)
    began = []
    work = background.function(began.append, 80)
    with election.running(work) as ended:
        virtual.sleep(5)
        left_at = virtual.now

    assert waits_s == pytest.approx(virtual.now - left_at, abs=0.5)
    assert not ended.is_set()
    with pytest.raises(ConfigError, match="already running"):
        election.start(work)
    virtual.sleep(80)
    assert (1, True, ()) == (len(began), ended.is_set(), background.members())


@only_partitioner
@only_threads
def test_a_blocks_end_just_before_the_join_ends_the_wait_for_an_id(background, memory, virtual, monkeypatch):
    def slow_group(*arguments, **options):
        virtual.sleep(2)
        return Group(*arguments, **options)

    def serve():
        with member.running(background.function(UNTIL_LOST)):
            virtual.sleep(1)

    member = background.make(id="web-1")
    monkeypatch.setattr("zkcoord.recipes.partitioner.Group", slow_group)
    with Group("/a/members", "web-1", client=memory.url):
        serving = virtual.host.run(serve)
        virtual.sleep(60)
        assert serving.done()
    serving.result()


@only_election
@only_asyncio
def test_a_standby_is_out_of_the_queue_when_its_block_has_ended(background, memory, virtual):
    """uvicorn ends its process then, without exit handlers."""
    work = background.function(UNTIL_LOST)
    background.make().start(work)
    virtual.sleep(1)
    with background.make().running(work):
        virtual.sleep(1)
        memory.before = lambda kind: virtual.sleep(0.3) if kind == "drop" else None

    assert 1 == len(background.members())


def test_a_stop_with_a_timeout_gives_up_on_a_function(background, virtual):
    recipe = background.make()
    ended = recipe.start(background.function(20))
    virtual.sleep(5)

    assert (False, False) == (background.stop(recipe, 1), ended.is_set())
    assert ended.wait(100)


@only_asyncio
def test_a_blocks_end_cancels_again_a_function_that_swallows_its_cancellation(background, virtual):
    async def swallow(term):
        try:
            await asyncio.sleep(1000)
        except asyncio.CancelledError:
            pass
        await asyncio.sleep(1000)

    with background.make(on_lost="cancel").running(swallow):
        virtual.sleep(5)
        left_at = virtual.now

    assert virtual.now < left_at + 15


@only_asyncio
def test_a_task_that_is_cancelled_before_its_first_line_has_ended(background):
    recipe = background.make()._inner

    async def main():
        ended = await recipe.start(background.function(UNTIL_LOST))
        recipe._background_run.runner.cancel()
        return await ended.wait(1)

    assert background.tasks.call(main)


@only_asyncio
def test_a_blocks_end_that_is_cancelled_ends_the_work(background, virtual):
    recipe = background.make()._inner
    seen = []

    async def serve():
        async with recipe.running(background.function(1000)) as ended:
            seen.append(ended)
            await asyncio.sleep(5)

    async def main():
        task = asyncio.create_task(serve())
        await asyncio.sleep(7)
        task.cancel()
        return await seen[0].wait(30)

    assert background.tasks.call(main)
    virtual.sleep(1)
    assert () == background.members()


@pytest.mark.parametrize("when", ["before", "inside", "during the end", "between"])
def test_no_stop_is_lost(background, virtual, caplog, when):
    recipe = background.make()
    began = []
    work = background.function(began.append, UNTIL_LOST, 3)

    def stop_if(moment, delay_s=0):
        if moment == when:
            virtual.sleep(delay_s)
            background.stop(recipe)

    stop_if("before")
    with recipe.running(work):
        virtual.sleep(5)
        stop_if("inside")
        stopping = virtual.host.run(stop_if, "during the end", 1)
    stopping.result()
    stop_if("between")
    began.clear()
    caplog.clear()
    with recipe.running(work) as ended:
        assert ended.is_set()
        virtual.sleep(5)

    assert [] == began
    assert [(f"{background.kind}.ended", "WARNING")] == [
        (record.zkcoord_event, record.levelname) for record in caplog.records
    ]


def test_run_works_after_a_block(background, virtual):
    recipe = background.make()
    began = []
    work = background.function(began.append, UNTIL_LOST)
    with recipe.running(work):
        virtual.sleep(5)
    running = virtual.host.run(recipe.run, work)
    virtual.sleep(5)

    assert (2, False) == (len(began), running.done())


@only_election
@only_threads
def test_a_blocks_end_leaves_observers_alone(background, virtual):
    election = background.make(name="web-1")
    names = []
    virtual.host.run(lambda: [names.append(leader and leader.name) for leader in election.observe()])
    for _ in range(2):
        virtual.sleep(5)
        with election.running(background.function(UNTIL_LOST)):
            virtual.sleep(5)
    virtual.sleep(5)

    assert [None, "web-1", None, "web-1", None] == names


@only_threads
def test_a_recipe_can_be_pickled_after_a_block(background, virtual):
    recipe = background.make()
    began = []
    with recipe.running(background.function(UNTIL_LOST)):
        virtual.sleep(5)
    with pickle.loads(pickle.dumps(recipe)).running(background.function(began.append, UNTIL_LOST)):
        virtual.sleep(5)

    assert 1 == len(began)


def test_an_election_without_an_interval_has_the_pickle_that_older_hosts_can_use():
    assert b"max_check_interval" not in pickle.dumps(LeaderElection("/a"))


# --- errors


@only_partitioner
def test_the_blocks_own_error_comes_first(background, virtual, caplog):
    work = background.function(UNTIL_LOST)
    with background.make(shards=2).running(work):
        virtual.sleep(5)

    with pytest.raises(CountMismatchError), background.make(shards=3).running(work):
        virtual.sleep(5)
    with pytest.raises(KeyError), background.make(shards=3).running(work):  # noqa: PT012
        virtual.sleep(5)
        raise KeyError
    assert 2 == len(events(caplog, "partitioner.ended"))


@only_threads
@pytest.mark.parametrize("steps", [(), (UNTIL_LOST,)], ids=["at once", "in its cleanup"])
def test_an_exit_of_the_function_is_logged_and_raised(background, virtual, caplog, steps):
    work = background.function(*steps, lambda term: sys.exit(3))
    with pytest.raises(SystemExit, match="3"), background.make().running(work):
        virtual.sleep(5)

    assert 1 == len(events(caplog, f"{background.kind}.ended"))


@only_election
@only_threads
def test_an_error_after_a_stop_is_logged_before_the_stop_returns(background, virtual, caplog):
    def work(term):
        term.lost.wait()
        return coroutine(term)

    election = background.make()
    election.start(work)
    virtual.sleep(5)

    assert election.stop()
    assert ["returned a coroutine" in fields["error"] for fields in events(caplog, "election.ended")] == [
        True
    ]


@only_asyncio
def test_a_plain_function_ends_the_work_of_a_task(background, virtual, caplog):
    with pytest.raises(ConfigError, match="coroutine function"), background.make().running(lambda term: None):
        virtual.sleep(5)

    assert 1 == len(events(caplog, f"{background.kind}.ended"))


CANCELLED = AcquireCancelledError("/other", "cancelled")


@pytest.mark.parametrize(
    ("steps", "error", "is_failure"),
    [
        ((UNTIL_LOST,), CANCELLED, False),
        ((UNTIL_LOST,), ExceptionGroup("", [CANCELLED, ExceptionGroup("", [CANCELLED])]), False),
        ((UNTIL_LOST,), ExceptionGroup("", [CANCELLED, OSError()]), True),
        ((UNTIL_LOST,), AcquireCancelledError("/other", "closed"), True),
        ((), CANCELLED, True),
    ],
    ids=["ended wait", "group of them", "group with another error", "closed client", "during the term"],
)
def test_only_a_wait_that_ends_with_the_term_is_no_failure(
    background, virtual, caplog, steps, error, is_failure
):
    with background.make().running(background.function(*steps, raising(error))):
        virtual.sleep(2)

    assert is_failure == bool(events(caplog, "election.failed"))


# --- max_check_interval


@only_election
def test_a_leader_that_checks_stays(background, virtual):
    began = []
    work = background.function(began.append, *[check, 9] * 20)
    with background.make(max_check_interval=10, on_lost="cancel").running(work):
        virtual.sleep(170)
        assert [False] == [term.lost.is_set() for term in began]


@only_election
@pytest.mark.parametrize(
    "step",
    [lambda term: term.lost.wait(0.01), lambda term: term.remaining(), lambda term: term.proclaim("here")],
    ids=["lost", "remaining", "proclaim"],
)
def test_nothing_but_a_check_is_progress(background, virtual, step):
    began = []
    election = background.make(max_check_interval=4)
    with election.running(background.function(began.append, *[step, 1] * 6)):
        for _ in range(3):
            virtual.sleep(1)
            assert election.is_leading
        virtual.sleep(2)

        assert "max_check_interval" == began[0].grant.loss_reason


@only_election
@pytest.mark.parametrize(
    ("side", "on_lost"), [("threads", "signal"), ("asyncio", "signal"), ("asyncio", "cancel")]
)
def test_a_sole_candidate_leads_again_once_its_function_has_ended(background, virtual, on_lost):
    began_at = []
    work = background.function(lambda term: began_at.append(virtual.now), 8)
    with background.make(max_check_interval=3, on_lost=on_lost).running(work):
        virtual.sleep(10)

    assert (3 if on_lost == "cancel" else 8) == pytest.approx(began_at[1] - began_at[0], abs=1)


@pytest.mark.parametrize("partitioner", [Partitioner, AsyncPartitioner])
def test_a_partitioner_takes_no_interval(partitioner):
    with pytest.raises(TypeError, match="max_check_interval"):
        partitioner("/a", 1, max_check_interval=10)


# --- logs


@only_election
@pytest.mark.parametrize(
    ("steps", "reason", "led_s"),
    [((3,), "resigned", 3), ((UNTIL_LOST,), "max_check_interval", 4), ((3, check, UNTIL_LOST), "stopped", 5)],
)
def test_the_end_of_a_term_is_logged_with_its_reason(background, virtual, caplog, steps, reason, led_s):
    caplog.set_level(logging.INFO, "zkcoord.recipes")
    with background.make(max_check_interval=4).running(background.function(*steps)):
        virtual.sleep(5)
    virtual.sleep(1)

    first = events(caplog, "election.stepped_down")[0]
    assert (reason, pytest.approx(led_s, abs=0.2)) == (first["reason"], first["led_s"])


@only_partitioner
def test_a_partitioner_logs_each_change_of_its_share_and_its_terms_only_for_debugging(
    background, virtual, caplog
):
    caplog.set_level(logging.DEBUG, "zkcoord.recipes")
    work = background.function(UNTIL_LOST)
    with background.make(shards=4).running(work):
        virtual.sleep(5)
        with background.make(shards=4).running(work):
            virtual.sleep(5)
        virtual.sleep(5)
    virtual.sleep(1)

    shares = [
        (fields["shards"], fields["gained"], fields["given_up"])
        for fields in events(caplog, "partitioner.assigned")
    ]
    assert [(2, 0, 2), (2, 2, 0), (4, 2, 0), (4, 4, 0)] == sorted(shares)
    assert {
        ("partitioner.assigned", "INFO"),
        ("election.won", "DEBUG"),
        ("election.stepped_down", "DEBUG"),
    } == {(record.zkcoord_event, record.levelname) for record in caplog.records}

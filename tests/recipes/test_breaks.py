"""
Every recipe with one session, on threads and in tasks, and at each of its requests in turn something breaks.

The connection, before or after the request is applied, or the session. Elections under faults have tests of their own.
"""

import itertools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.front_ends.fronts import Tasks
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AsyncGrant, Coordinator, GrantLostError, recipes
from zkcoord.recipes import BarrierBrokenError, Outcome
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.timing

#: Makes a recipe's object, for threads or for tasks, by the name of that for threads.
Make = Callable[..., Any]

NAMES = ("Barrier", "Counter", "DoubleBarrier", "OrderNumbers", "RunOnce")

#: More requests than any of the lives below sends.
MANY = 300
AT_ONCE = 8

#: Long enough for a machine that stalls, short enough for quick reconnects.
SESSION_S = 4.0


@pytest.fixture(scope="module")
def server() -> Iterator[EmbeddedServer]:
    with EmbeddedServer(tick_time=0.1, max_session_timeout=SESSION_S) as own:
        yield own


@pytest.fixture(scope="module")
def other(server: EmbeddedServer) -> Iterator[Coordinator]:
    """Somebody else, whom nothing befalls."""
    with Coordinator(server.hosts) as coordinator:
        yield coordinator


@pytest.fixture(scope="module")
def hosts(server: EmbeddedServer) -> Iterator[list[Coordinator]]:
    with ExitStack() as stack:
        made = [stack.enter_context(Coordinator(server.hosts, session_timeout=SESSION_S)) for _ in range(3)]
        for coordinator in made:
            coordinator.connect(PATIENCE_S)
        yield made


@pytest.fixture(scope="module", params=["threads", "asyncio"])
def make(request: pytest.FixtureRequest) -> Iterator[Make]:
    if request.param == "threads":
        yield lambda name, *arguments, **keywords: getattr(recipes, name)(*arguments, **keywords)
        return
    with Tasks() as tasks:
        tasks.twins = (*tasks.twins, *(getattr(recipes, f"Async{name}") for name in NAMES))
        yield lambda name, *arguments, **keywords: tasks.face(
            getattr(recipes, f"Async{name}")(*arguments, **keywords)
        )


def shut_and_open(make: Make, path: str, mine: Coordinator, other: Coordinator, has_expired: bool) -> None:
    barrier = make("Barrier", path, client=mine)
    assert barrier.shut()
    waiting = in_thread(barrier.wait)
    assert barrier.is_shut()
    assert not barrier.shut()
    assert barrier.open()
    waiting.result(PATIENCE_S)
    assert not barrier.open()


def count(make: Make, path: str, mine: Coordinator, other: Coordinator, has_expired: bool) -> None:
    counter = make("Counter", path, client=mine)
    assert [1, 2] == [counter.add() for _ in range(2)]
    assert counter.compare_and_set(2, 5)
    assert 5 == counter.get()


def take_numbers(make: Make, path: str, mine: Coordinator, other: Coordinator, has_expired: bool) -> None:
    numbers, others = (make("OrderNumbers", path, client=client, block=1) for client in (mine, other))
    taken = [one.next() for one in (numbers, others, numbers, numbers, others)]
    assert sorted(set(taken)) == taken


def run_a_job(make: Make, path: str, mine: Coordinator, other: Coordinator, has_expired: bool) -> None:
    tokens = []

    def job(grant: Any) -> Any:
        tokens.append(grant.token)
        return nothing() if isinstance(grant, AsyncGrant) else None

    async def nothing() -> None:
        pass

    once = make("RunOnce", path, client=mine, busy="wait")
    try:
        assert Outcome.RAN == once.run(job, slot="batch-1").outcome
    except GrantLostError:
        assert has_expired
        once.run(job, slot="batch-1")  # it may have been done
    assert len(tokens) <= (2 if has_expired else 1)
    assert Outcome.DONE == make("RunOnce", path, client=other).run(job, slot="batch-1").outcome


def meet(make: Make, path: str, mine: Coordinator, other: Coordinator, has_expired: bool) -> None:
    def take_part(member: Any) -> bool:
        try:
            member.enter(timeout=PATIENCE_S)
            member.leave(timeout=PATIENCE_S)
        except BarrierBrokenError:
            return False
        return True

    members = [
        in_thread(take_part, make("DoubleBarrier", path, 2, client=client)) for client in (mine, other)
    ]
    outcomes = {member.result(2 * PATIENCE_S) for member in members}
    assert {True} == outcomes or (has_expired and {False} == outcomes)
    wait_until(lambda: [] == other.client.get_children(path))


@pytest.mark.parametrize("life", [shut_and_open, count, take_numbers, run_a_job, meet])
@pytest.mark.parametrize("fault", ["cut_before", "cut_after", "expire"])
def test_a_break_at_each_request_changes_no_outcome(
    server: EmbeddedServer,
    other: Coordinator,
    make: Make,
    life: Callable[..., None],
    fault: str,
) -> None:
    paths = (f"/{fault}-{next(_numbers)}" for _ in itertools.count())

    def strike(skip: int, path: str) -> bool:
        with Coordinator(server.hosts, session_timeout=SESSION_S) as mine:
            mine.connect(PATIENCE_S)
            with getattr(server.faults, fault)(session=mine.session_id, skip=skip) as struck:
                life(make, path, mine, other, fault == "expire")
            return bool(struck.hits)

    # Several at a time: most of it is waiting for a new connection.
    with ThreadPoolExecutor(AT_ONCE) as pool:
        for first in range(0, MANY, AT_ONCE):
            have_hit = list(pool.map(strike, range(first, first + AT_ONCE), paths))
            if not all(have_hit):
                return
    raise AssertionError(f"more than {MANY} requests")


@pytest.mark.usefixtures("barrier_tickets")
@pytest.mark.parametrize("fault", ["cut_before", "cut_after", "expire"])
def test_a_break_at_each_request_changes_no_outcome_of_a_barrier_with_tickets(server, other, make, fault):
    test_a_break_at_each_request_changes_no_outcome(server, other, make, meet, fault)


#: Something breaks for one of the hosts at its so-manieth request.
BREAKS = st.lists(
    st.tuples(st.integers(0, 2), st.sampled_from(["cut_before", "cut_after"]), st.integers(0, 20)), max_size=6
)


@settings(deadline=None, max_examples=15)
@given(breaks=BREAKS, slots=st.lists(st.sampled_from("abc"), min_size=3, max_size=6))
def test_whatever_breaks_while_many_share_something_each_thing_happens_once(
    server: EmbeddedServer, hosts: list[Coordinator], breaks: list[tuple[int, str, int]], slots: list[str]
) -> None:
    path = f"/shared-{next(_numbers)}"
    ran: list[str] = []

    def work(host: Coordinator) -> tuple[list[Any], list[int]]:
        counter = recipes.Counter(f"{path}/count", client=host)
        numbers = recipes.OrderNumbers(f"{path}/numbers", client=host, block=2)
        once = recipes.RunOnce(f"{path}/job", client=host, busy="wait", timeout=PATIENCE_S)
        counted, taken = [], []
        for slot in slots:
            counted.append(counter.add())
            taken.append(numbers.next())
            once.run(lambda grant, slot=slot: ran.append(slot), slot=slot)
        return counted, taken

    with ExitStack() as faults:
        for which, fault, skip in breaks:
            faults.enter_context(getattr(server.faults, fault)(session=hosts[which].session_id, skip=skip))
        done = [one.result(2 * PATIENCE_S) for one in [in_thread(work, host) for host in hosts]]

    assert list(range(1, 3 * len(slots) + 1)) == sorted(value for counted, _ in done for value in counted)
    assert 3 * len(slots) == len({number for _, taken in done for number in taken})
    assert all(sorted(taken) == taken for _, taken in done)
    assert sorted(set(slots)) == sorted(ran)


_numbers = itertools.count()

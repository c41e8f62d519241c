"""`LeaderElection`: terms, hand-overs, what observers see, and wrong use."""

import logging
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import ExitStack
from itertools import islice

import pytest
from kazoo.client import KazooClient

from tests.support.faults.sessions import end_session, members
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    AcquireTimeoutError,
    AlreadyHeldError,
    ConfigError,
    Coordinator,
    GrantLostError,
    QueueConflictError,
    ZkSemaphore,
    recipes,
)
from zkcoord.recipes import Counter, Leader, LeaderElection, Term

pytestmark = [pytest.mark.servers("embedded", "real"), pytest.mark.usefixtures("election_front")]

DIALECTS = ["curator", "curator-latch"]


def until_lost(term: Term) -> None:
    term.lost.wait(PATIENCE_S)


@pytest.mark.timing
@pytest.mark.parametrize("dialect", DIALECTS)
def test_candidates_lead_one_after_the_other_with_growing_tokens(
    make_coordinator: MakeCoordinator, path: str, dialect: str
) -> None:
    first, second = (
        LeaderElection(path, client=make_coordinator(), name=name, dialect=dialect) for name in "ab"
    )
    stopped: list[bool] = []

    def lead() -> Term:
        with second.lead() as term:
            stopped.append(second.stop(0))
        return term

    assert first.leader() is None
    with first.lead(timeout=5.0) as term:
        waiting = in_thread(lead)
        wait_until(lambda: waiting.done() or ["a", "b"] == [member.label for member in first.candidates()])
        assert not wait([waiting], timeout=0.2).done
        term.check()
        assert not term.lost.is_set()
        leader = second.leader()
        assert leader is not None
        assert ("a", term.token, None) == (leader.name, leader.token, leader.value)
        assert not waiting.done()
    assert term.lost.is_set()
    assert waiting.result(PATIENCE_S).token > term.token
    assert [False] == stopped  # its body was still running


def test_the_next_one_leads_although_the_error_of_the_first_is_still_being_logged(
    make_coordinator: MakeCoordinator, path: str
) -> None:
    """A handler may take long, as one that sends mails."""
    first = LeaderElection(path, client=make_coordinator())
    second = recipes.LeaderElection(path, client=make_coordinator())  # not on the event loop that logs
    is_over, is_logging = threading.Event(), threading.Event()

    class Slow(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            is_logging.set()
            is_over.wait(PATIENCE_S)

    def fail(term: Term) -> None:
        raise ZeroDivisionError

    handler = Slow()
    logging.getLogger("zkcoord.recipes").addHandler(handler)
    running = in_thread(lambda: first.run(fail))
    try:
        assert is_logging.wait(PATIENCE_S)
        with second.lead(timeout=PATIENCE_S / 3) as term:
            term.check()
    finally:
        is_over.set()
        logging.getLogger("zkcoord.recipes").removeHandler(handler)
        first.stop()
    running.result(PATIENCE_S)


@pytest.mark.timing
def test_a_candidate_that_waits_in_vain_leaves_the_queue(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    with LeaderElection(path, client=make_coordinator()).lead():
        other = LeaderElection(path, client=make_coordinator())
        for timeout in (0, ANSWER_S):
            with pytest.raises(AcquireTimeoutError), other.lead(timeout=timeout):
                pass
        wait_until(lambda: 1 == len(members(zk, path)))


@pytest.mark.timing
def test_resignation_sets_lost_first_and_lets_the_next_one_lead(
    make_coordinator: MakeCoordinator, path: str
) -> None:
    first, second = (LeaderElection(path, client=make_coordinator(), name=name) for name in "ab")
    with first.lead() as term:
        assert term.resign()
        assert term.lost.is_set()
        with second.lead(timeout=5.0) as next_term:
            assert next_term.token > term.token
        assert not term.resign()


def test_run_queues_again_after_a_return_an_error_and_a_loss(
    coordinator: Coordinator, hosts: str, zk: KazooClient, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    election = LeaderElection(path, client=coordinator)
    terms: list[int] = []
    inside = threading.Semaphore()

    def work(term: Term) -> None:
        assert inside.acquire(blocking=False), "two at once"
        terms.append(term.token)
        try:
            if len(terms) == 2:
                raise LookupError("a mistake")
            if len(terms) == 3:
                end_session(coordinator.client, hosts)
                assert term.lost.wait(PATIENCE_S)
            if len(terms) == 4:
                zk.delete(f"{path}/{members(zk, path)[0]}")
                assert term.lost.wait(PATIENCE_S)
            if len(terms) == 5:
                assert election.stop() is False
                assert term.lost.is_set()
        finally:
            inside.release()

    with caplog.at_level(logging.ERROR, "zkcoord.recipes"):
        in_thread(election.run, work).result(3 * PATIENCE_S)
    assert 5 == len(terms)
    assert terms == sorted(set(terms))
    assert "a mistake" in caplog.text
    assert election.stop()
    wait_until(lambda: [] == members(zk, path))


@pytest.mark.slow
def test_a_function_that_returns_at_once_is_not_called_in_a_busy_loop(
    coordinator: Coordinator, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    election = LeaderElection(path, client=coordinator)
    tokens: list[int] = []
    campaign = in_thread(lambda: election.run(lambda term: tokens.append(term.token)))
    wait_until(lambda: "election.short_terms" in caplog.text)
    assert 5 <= len(tokens) < 10  # with the pauses, the fifth comes after about a second
    assert election.stop()
    campaign.result(PATIENCE_S)


def test_stop_ends_a_waiting_and_a_leading_candidate_and_is_final(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    leading, waiting = (LeaderElection(path, client=make_coordinator()) for _ in "ab")
    started = threading.Event()

    def work(term: Term) -> None:
        started.set()
        until_lost(term)

    leads = in_thread(leading.run, work)
    assert started.wait(PATIENCE_S)
    waits = in_thread(waiting.run, until_lost)
    wait_until(lambda: 2 == len(members(zk, path)))
    assert waiting.stop()
    waits.result(PATIENCE_S)
    wait_until(lambda: 1 == len(members(zk, path)))
    assert leading.stop()
    leads.result(PATIENCE_S)
    leading.run(until_lost)  # at once
    with pytest.raises(AcquireCancelledError, match="make a new one"), leading.lead():
        pass
    assert leading.leader() is None


@pytest.mark.slow
@pytest.mark.servers("embedded")
@pytest.mark.parametrize("state", ["leading", "waiting"])
def test_a_signal_handler_stops_it_at_any_moment(
    make_coordinator: MakeCoordinator, path: str, state: str
) -> None:
    """Also while the interrupted thread begins to wait, or has a lock."""
    here, other = make_coordinator(), make_coordinator()
    before = signal.getsignal(signal.SIGALRM)
    try:
        for turn in range(20):
            election = recipes.LeaderElection(f"{path}/{turn}", client=here)
            signal.signal(signal.SIGALRM, lambda number, frame, election=election: election.stop())
            with ExitStack() as stack:
                if state == "waiting":
                    stack.enter_context(recipes.LeaderElection(f"{path}/{turn}", client=other).lead())
                signal.setitimer(signal.ITIMER_REAL, 0.0005 + 0.001 * turn)
                election.run(until_lost)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def test_a_function_that_ignores_its_loss_is_reported_and_not_started_again(
    coordinator: Coordinator, hosts: str, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    election = LeaderElection(path, client=coordinator, grace=0.05)
    started, go_on = threading.Event(), threading.Event()
    terms: list[Term] = []

    def work(term: Term) -> None:
        terms.append(term)
        started.set()
        if len(terms) == 1:
            go_on.wait(PATIENCE_S)
        else:
            election.stop()

    running = in_thread(election.run, work)
    assert started.wait(PATIENCE_S)
    end_session(coordinator.client, hosts)
    wait_until(lambda: "must return when term.lost is set" in caplog.text)
    assert not election.stop(0.1)  # bounded
    assert 1 == len(terms)
    assert terms[0].lost.is_set()
    go_on.set()
    running.result(PATIENCE_S)
    assert 1 == len(terms)


def test_what_a_leader_proclaims_ends_with_its_term(make_coordinator: MakeCoordinator, path: str) -> None:
    first, second = (LeaderElection(path, client=make_coordinator(), name=name) for name in "ab")
    with first.lead() as term:
        term.proclaim("http://a:1")
        term.proclaim("http://a:2")
        leader = second.leader()
        assert leader is not None
        assert "http://a:2" == leader.value
        with pytest.raises(ConfigError, match="1000000 at most"):
            term.proclaim("x" * 1_000_001)
        with pytest.raises(ConfigError, match="must be str"):
            term.proclaim(b"x")  # type: ignore[arg-type]
        term.check()
    with pytest.raises(Exception, match="released"):
        term.proclaim("too late")
    with second.lead() as later:
        leader = first.leader()
        assert leader is not None
        assert (later.token, None) == (leader.token, leader.value)


def test_observe_yields_the_leader_at_once_and_each_change(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    watcher = LeaderElection(path, client=make_coordinator())
    seen: list[Leader | None] = []
    watching = in_thread(lambda: [seen.append(leader) for leader in watcher.observe()])
    wait_until(lambda: [None] == seen)
    elections = [LeaderElection(path, client=make_coordinator(), name=name) for name in "ab"]
    for election in elections:
        with election.lead() as term:
            wait_until(lambda: seen[-1] is not None and seen[-1].token == term.token)
            term.proclaim("here")
            wait_until(lambda: seen[-1] is not None and "here" == seen[-1].value)
        wait_until(lambda: seen[-1] is None)
    zk.delete(path)
    with elections[0].lead() as term:  # behind a directory that is gone
        wait_until(lambda: seen[-1] is not None and seen[-1].token == term.token)
    assert watcher.stop()
    watching.result(PATIENCE_S)


@pytest.mark.slow
def test_observe_never_misses_the_latest_while_terms_come_and_go(
    make_coordinator: MakeCoordinator, path: str
) -> None:
    watcher = LeaderElection(path, client=make_coordinator())
    other = LeaderElection(path, client=make_coordinator())
    for _ in range(20):
        with other.lead():
            pass
    with other.lead() as last:
        tokens = (leader.token for leader in watcher.observe() if leader is not None)
        assert last.token == next(tokens)
    latest: list[int] = []
    seen = in_thread(lambda: next(token for token in tokens if latest and token >= latest[0]))
    for _ in range(50):
        with other.lead():
            pass
    with other.lead() as last:
        latest.append(last.token)
        assert other.leader() == watcher.leader()
        last.proclaim("done")
        assert last.token == seen.result(PATIENCE_S)


def test_a_look_at_the_leader_has_a_limit(coordinator: Coordinator, path: str) -> None:
    election = LeaderElection(path, client=coordinator)
    assert election.leader(timeout=0) is None  # one try, with time for its answers
    for look in (election.leader, election.candidates):
        with pytest.raises(ConfigError, match="timeout must be a number of seconds"):
            look(timeout=None)  # type: ignore[arg-type]


def test_observe_ends_at_once_after_stop(coordinator: Coordinator, path: str) -> None:
    election = LeaderElection(path, client=coordinator)
    leaders = election.observe()
    assert election.stop()
    assert [] == in_thread(list, leaders).result(PATIENCE_S)


def test_observe_ends_with_its_coordinator(make_coordinator: MakeCoordinator, path: str) -> None:
    observer = make_coordinator()
    leaders = LeaderElection(path, client=observer).observe()
    assert next(leaders) is None
    waiting = in_thread(next, leaders)
    observer.close()
    assert isinstance(waiting.exception(PATIENCE_S), AcquireCancelledError)


def test_observe_goes_on_after_the_observers_session_has_ended(
    make_coordinator: MakeCoordinator, hosts: str, path: str
) -> None:
    observer = make_coordinator()
    leaders = LeaderElection(path, client=observer).observe()
    other = LeaderElection(path, client=make_coordinator())
    assert next(leaders) is None
    end_session(observer.connect(), hosts)
    with other.lead() as term:
        found = next(leaders)
        assert found is not None
        assert term.token == found.token
    assert [None] == list(islice(leaders, 1))


def test_observers_of_one_object_share_one_watch(make_coordinator: MakeCoordinator, path: str) -> None:
    observer = make_coordinator()
    watcher = LeaderElection(path, client=observer)
    with LeaderElection(path, client=make_coordinator()).lead():
        observers = [watcher.observe() for _ in range(5)]
        for leaders in observers:
            assert next(leaders) is not None
        watches = observer.client._data_watchers
        assert {1} == {len(watches[one]) for one in (path, f"{path}/{watcher.candidates()[0].name}")}


def test_a_campaign_waits_for_ever_whatever_was_tried_before(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    ahead, election = (LeaderElection(path, client=make_coordinator()) for _ in "ab")
    with ahead.lead():
        with pytest.raises(AcquireTimeoutError), election.lead(timeout=0):
            pass
        wait_until(lambda: 1 == len(members(zk, path)))
        campaign = in_thread(election.run, lambda term: election.stop(0))
        wait_until(lambda: 2 == len(members(zk, path)) or campaign.done())
    campaign.result(PATIENCE_S)


@pytest.mark.timing
def test_one_object_is_one_candidate(coordinator: Coordinator, path: str) -> None:
    election = LeaderElection(path, client=coordinator)
    with election.lead():
        with pytest.raises(AlreadyHeldError, match="make another one"), election.lead():
            pass
        with pytest.raises(AlreadyHeldError, match="make another one"):
            election.run(until_lost)
    # Another object is another candidate.
    with election.lead(timeout=5.0), pytest.raises(AcquireTimeoutError):
        LeaderElection(path, client=coordinator).lead(timeout=0).__enter__()


def test_leaving_a_lost_term_says_so(coordinator: Coordinator, hosts: str, path: str) -> None:
    def lead() -> None:
        with LeaderElection(path, client=coordinator).lead() as term:
            end_session(coordinator.client, hosts)
            assert term.lost.wait(PATIENCE_S)
            assert 0 == term.remaining()

    with pytest.raises(GrantLostError):
        lead()


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_a_candidate_goes_on_when_its_borrowed_client_is_restarted(
    make_client: Callable[..., KazooClient], path: str
) -> None:
    client, tokens = make_client(timeout=4.0), []

    def lead(term: Term) -> None:
        tokens.append(term.token)
        term.lost.wait()

    election = LeaderElection(path, client=client)
    campaign = in_thread(election.run, lead)
    wait_until(lambda: 1 == len(tokens))
    client.stop()
    time.sleep(0.2)  # longer than the candidate needs to notice
    client.start()
    wait_until(lambda: 2 == len(tokens))
    assert election.stop()
    campaign.result(PATIENCE_S)


def test_a_coroutine_function_leads_only_in_tasks(coordinator: Coordinator, path: str) -> None:
    async def lead(term: Term) -> None:
        pass

    with pytest.raises(ConfigError, match="plain function"):
        recipes.LeaderElection(path, client=coordinator).run(lead)
    with pytest.raises(ConfigError, match="returned a coroutine"):
        recipes.LeaderElection(path, client=coordinator).run(lambda term: lead(term))  # noqa: PLW0108


def test_a_path_that_java_has_created_can_have_an_election(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    """Curator's ``create().forPath(path)`` writes the host's address."""
    zk.create(path, b"10.0.0.1", makepath=True)
    election = LeaderElection(path, client=coordinator, name="me")
    assert election.leader() is None
    with election.lead():
        leader = election.leader()
        assert leader is not None
        assert ("me", None) == (leader.name, leader.value)


def test_wrong_use(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    with pytest.raises(ConfigError, match="dialect"):
        LeaderElection(path, client=coordinator, dialect="etcd")
    with pytest.raises(ConfigError, match="grace"):
        LeaderElection(path, client=coordinator, grace=-1)
    with pytest.raises(ConfigError, match="function must be"):
        LeaderElection(path, client=coordinator).run(None)  # type: ignore[arg-type]
    Counter(f"{path}-counter", client=coordinator).add()
    with ZkSemaphore(path, permits=2, client=coordinator):
        for place in (path, f"{path}-counter"):
            election = LeaderElection(place, client=coordinator)
            with pytest.raises(QueueConflictError):
                election.run(until_lost)
            with pytest.raises(QueueConflictError), election.lead():
                pass
            with pytest.raises(QueueConflictError):
                election.leader()
    assert 1 == Counter(f"{path}-counter", client=coordinator).get()

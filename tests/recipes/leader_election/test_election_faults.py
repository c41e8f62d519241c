"""A candidate whose connection breaks at any request, or whose session ends, leads again and leaves nothing."""

import threading
from collections.abc import Iterator
from contextlib import suppress

import pytest
from kazoo.client import KazooClient

from tests.support.faults.sessions import add_member, members
from tests.support.waiting import PATIENCE_S, ROOM_S, in_thread, wait_until
from zkcoord import ConnectionLostError, Coordinator, GrantLostError
from zkcoord.recipes import Leader, LeaderElection, Term
from zkcoord.server import EmbeddedServer

pytestmark = [pytest.mark.timing, pytest.mark.usefixtures("election_front")]

PATH = "/election"
SESSION_S = 2.0


class Campaign:
    """One candidate that leads again and again, each time until it is told to leave, or has lost."""

    def __init__(self, server: EmbeddedServer) -> None:
        self.coordinator = Coordinator(server.hosts, session_timeout=SESSION_S)
        self.election = LeaderElection(PATH, client=self.coordinator, name="it")
        self.terms: list[Term] = []
        self.leave = threading.Event()
        self.running = in_thread(self.election.run, self.lead)

    def lead(self, term: Term) -> None:
        assert all(earlier.lost.is_set() for earlier in self.terms)
        self.terms.append(term)
        while not term.lost.wait(0.005) and not self.leave.is_set():
            pass
        self.leave.clear()

    def close(self) -> None:
        try:
            assert self.election.stop(PATIENCE_S)
            self.running.result(PATIENCE_S)
        finally:
            self.coordinator.close()


@pytest.fixture
def zk(server: EmbeddedServer):
    client = KazooClient(server.hosts)
    client.start()
    yield client
    client.stop()
    client.close()


@pytest.fixture
def campaign(server: EmbeddedServer):
    made = Campaign(server)
    yield made
    made.close()


@pytest.mark.parametrize(
    "operation", ["create2", "createContainer", "getChildren", "delete", "multi", "getData"]
)
@pytest.mark.parametrize("fault", ["cut_before", "cut_after", "expire"])
def test_candidate_gets_over_a_break_at_each_request(
    server: EmbeddedServer, zk: KazooClient, operation: str, fault: str
) -> None:
    struck = getattr(server.faults, fault)(operation=operation)
    campaign = Campaign(server)
    try:
        for term in (1, 2, 3):
            wait_until(lambda term=term: len(campaign.terms) >= term)
            campaign.leave.set()
        wait_until(lambda: struck.hits)
        count = len(campaign.terms)
        campaign.leave.set()
        wait_until(lambda: len(campaign.terms) > count and not campaign.terms[-1].lost.is_set())
    finally:
        campaign.close()

    tokens = [term.token for term in campaign.terms]
    assert sorted(set(tokens)) == tokens
    wait_until(lambda: [] == members(zk, PATH))


@pytest.mark.parametrize("operation", ["sync", "getChildren", "getData"])
@pytest.mark.parametrize("fault", ["cut_before", "cut_after", "expire"])
def test_a_look_gets_over_a_break_at_each_request(server: EmbeddedServer, operation: str, fault: str) -> None:
    with (
        Coordinator(server.hosts) as leading,
        Coordinator(server.hosts, session_timeout=SESSION_S) as looking,
        LeaderElection(PATH, client=leading, name="it").lead(),
    ):
        watcher = LeaderElection(PATH, client=looking)
        assert watcher.leader() is not None
        struck = getattr(server.faults, fault)(operation=operation, session=looking.session_id)

        assert ["it"] == [member.label for member in watcher.candidates(timeout=PATIENCE_S)]
        assert "it" == watcher.leader(timeout=PATIENCE_S).name

        assert struck.hits


@pytest.mark.parametrize("fault", ["cut_before", "cut_after"])
def test_a_leader_proclaims_over_a_broken_connection(server: EmbeddedServer, fault: str) -> None:
    with Coordinator(server.hosts, session_timeout=SESSION_S) as leading:
        election = LeaderElection(PATH, client=leading)
        with (
            election.lead() as term,
            getattr(server.faults, fault)(session=leading.session_id, operation="multi", path=PATH) as struck,
        ):
            term.proclaim("here")
            assert struck.hits
            assert "here" == election.leader().value


@pytest.mark.parametrize("fault", ["cut_before", "cut_after", "expire"])
def test_an_observer_sees_the_latest_leader_whichever_of_its_requests_breaks(
    server: EmbeddedServer, fault: str
) -> None:
    def see(leaders: Iterator[Leader | None], token: int) -> None:
        assert next(leader for leader in leaders if leader is not None and leader.token == token)

    with Coordinator(server.hosts) as leading:
        for skip in range(100):
            with Coordinator(server.hosts, session_timeout=SESSION_S) as looking:
                looking.connect(PATIENCE_S)
                with getattr(server.faults, fault)(session=looking.session_id, skip=skip) as struck:
                    leaders = LeaderElection(PATH, client=looking).observe()
                    for _ in range(2):
                        with LeaderElection(PATH, client=leading).lead() as term:
                            # In less time than after which an observer looks again by itself.
                            in_thread(see, leaders, term.token).result(PATIENCE_S)
                    leaders.close()
            if not struck.hits:
                return
    raise AssertionError("more than 100 requests")


@pytest.mark.parametrize("state", ["waiting", "leading", "between"])
def test_candidate_gets_over_the_end_of_its_session(
    server: EmbeddedServer, zk: KazooClient, campaign: Campaign, state: str
) -> None:
    wait_until(lambda: campaign.terms)
    if state == "waiting":
        ahead = add_member(zk, PATH)
        campaign.leave.set()
        wait_until(lambda: 2 == len(members(zk, PATH)) and campaign.terms[0].lost.is_set())
    count = len(campaign.terms)
    if state == "between":
        campaign.leave.set()

    assert campaign.coordinator.session_id is not None
    server.expire(campaign.coordinator.session_id)

    if state == "waiting":
        zk.delete(ahead)
    wait_until(lambda: len(campaign.terms) > count)
    wait_until(lambda: not campaign.terms[-1].lost.is_set())
    assert 1 == len(members(zk, PATH))


def test_a_stopped_leader_does_not_flood_a_server_that_refuses(server: EmbeddedServer) -> None:
    with Coordinator(server.hosts) as coordinator, LeaderElection(PATH, client=coordinator).lead() as term:
        term.lost.set()  # as `stop` does, while the grant is still held
        with server.faults.fail(operation="multi", path=PATH) as fault:
            with pytest.raises(ConnectionLostError):
                term.proclaim("http://a:1", timeout=0.5)
            assert fault.hits < 10


@pytest.mark.parametrize("fault", ["stall", "expire"])
def test_an_observer_stops_naming_its_own_term_once_that_is_lost(server: EmbeddedServer, fault: str) -> None:
    with Coordinator(server.hosts, session_timeout=SESSION_S) as coordinator:
        election = LeaderElection(PATH, client=coordinator)
        leaders = election.observe()
        with suppress(GrantLostError), election.lead() as term:
            assert term.token == next(leaders).token
            with getattr(server.faults, fault)(session=coordinator.session_id):
                assert in_thread(next, leaders).result(PATIENCE_S) is None
                assert term.lost.wait(ROOM_S)
        with election.lead() as term:
            assert term.token == in_thread(next, leaders).result(PATIENCE_S).token
        leaders.close()


def test_an_observer_names_no_leader_while_it_is_cut_off(server: EmbeddedServer) -> None:
    with (
        Coordinator(server.hosts) as leading,
        Coordinator(server.hosts, session_timeout=SESSION_S) as looking,
        LeaderElection(PATH, client=leading).lead() as term,
    ):
        leaders = LeaderElection(PATH, client=looking).observe()
        assert term.token == next(leaders).token
        with server.faults.refuse(), server.faults.stall(session=looking.session_id):
            assert in_thread(next, leaders).result(PATIENCE_S) is None
        assert term.token == in_thread(next, leaders).result(PATIENCE_S).token
        leaders.close()

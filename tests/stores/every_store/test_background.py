"""Elections and partitioners run in the background alike on every store, in threads and in asyncio."""

import logging
import threading

import pytest

from tests.stores.every_store.conftest import KINDS
from tests.support.front_ends.background import RECIPES, UNTIL_LOST, background_for, events
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import AsyncLock, Lock, QueueConflictError
from zkcoord._runtime.callbacks import wait_logged
from zkcoord.recipes import CountMismatchError, Group, Partitioner
from zkcoord.znodes import AsyncEvent, Event

pytestmark = pytest.mark.usefixtures("quick_polls")

only_election = pytest.mark.parametrize("kind", ["election"])
only_partitioner = pytest.mark.parametrize("kind", ["partitioner"])


@pytest.fixture(params=("zookeeper", "zk_fake_store", "zk_default", *KINDS))
def store(request, hosts_of, use):
    """The name of the default store, or of the fixture for tests that sets it."""
    if request.param.startswith("zk_"):
        request.getfixturevalue(request.param)
    else:
        use(hosts_of(request.param))
    return request.param


@pytest.fixture(params=RECIPES)
def kind(request):
    return request.param


@pytest.fixture(params=["threads", "asyncio"])
def background(request, kind, store):
    with background_for(kind, request.param) as made:
        yield made


def test_a_block_works_in_the_background_hands_over_and_can_be_entered_again(background, path, caplog):
    recipe = background.make(path)
    began = []
    returned = []
    work = background.function(began.append, UNTIL_LOST, 0.01, lambda term: term.check(), returned.append)

    for count in (1, 2):
        with recipe.running(work) as ended:
            wait_until(lambda count=count: count == len(began))
            assert [began[-1].token] == [member.token for member in background.members(path)]
            assert not ended.is_set()
        assert (began, True, ()) == (returned, ended.is_set(), background.members(path))
    assert began[0].token < began[1].token
    assert [] == [record for record in caplog.records if record.levelno >= logging.ERROR]


def test_a_stop_ends_what_start_began_and_is_final(background, path, caplog):
    recipe = background.make(path)
    began = []
    work = background.function(began.append, UNTIL_LOST)
    ended = recipe.start(work)
    wait_until(lambda: began)

    assert background.stop(recipe, PATIENCE_S)
    assert (True, (), []) == (
        ended.is_set(),
        background.members(path),
        events(caplog, f"{background.kind}.ended"),
    )
    assert recipe.start(work).is_set()
    assert (1, 1) == (len(began), len(events(caplog, f"{background.kind}.ended")))


def test_an_error_that_ends_the_work_is_logged_once_and_raised_at_the_blocks_end(background, path, caplog):
    other_use = Partitioner(path, 2)
    with other_use.running(lambda shard: shard.lost.wait()):
        wait_until(other_use.owned)
    kind_of_error = QueueConflictError if background.kind == "election" else CountMismatchError

    with pytest.raises(kind_of_error), background.make(path).running(background.function()) as ended:  # noqa: PT012
        has_ended = ended.wait(PATIENCE_S)
        logged = events(caplog, f"{background.kind}.ended")

    assert (True, [path]) == (has_ended, [fields["path"] for fields in logged])


@only_election
@pytest.mark.timing
def test_a_standby_leaves_the_queue_at_its_blocks_end(background, path):
    began = []
    work = background.function(began.append, UNTIL_LOST)
    with background.make(path).running(work):
        wait_until(lambda: began)
        with background.make(path).running(work):
            wait_until(lambda: 2 == len(background.members(path)))
        assert (1, 1) == (len(began), len(background.members(path)))


@only_partitioner
def test_a_member_that_waits_for_its_id_says_so_and_can_be_ended(background, store, path, caplog):
    event = "znode.refused" if store in ("zookeeper", "zk_default") else "group.refused"
    member = background.make(path, id="web-1")
    began = []
    work = background.function(began.append, UNTIL_LOST)
    with member.running(work):  # only to store the number of shards
        wait_until(lambda: began)
    with Group(f"{path}/members", "web-1"):
        caplog.clear()
        with member.running(work):
            wait_until(lambda: events(caplog, event))
        member.start(work)
        assert 1 == len(began)
    wait_until(lambda: 2 == len(began))
    assert [] == events(caplog, "partitioner.ended")


def test_a_wait_that_the_terms_end_has_ended_is_no_failure(background, path, caplog):
    busy_path = f"{path}-catalog"
    catalog = (AsyncLock if background.tasks else Lock)(busy_path)
    work = background.function(lambda term: catalog.acquire(until=term.lost))
    with Lock(busy_path):
        with background.make(path).running(work):
            wait_until(lambda: 2 == len(Lock(busy_path).queue()))
        wait_until(lambda: 1 == len(Lock(busy_path).queue()))

    assert [] == events(caplog, "election.failed")


@pytest.mark.timing
@only_election
def test_a_hung_leader_is_told_before_the_next_one_leads(background, path):
    hung_terms = []
    seen = []
    woken = AsyncEvent() if background.tasks else Event()
    hang = background.function(hung_terms.append, lambda _: woken.wait())
    follow = background.function(lambda _: seen.append(hung_terms[0].grant.loss_reason), UNTIL_LOST)
    with background.make(path, max_check_interval=0.3).running(hang):
        try:
            wait_until(lambda: hung_terms)
            with background.make(path).running(follow):
                wait_until(lambda: seen)
            assert (["max_check_interval"], 1) == (seen, len(hung_terms))
        finally:
            woken.set()


@only_election
def test_proclaiming_is_no_progress(background, path):
    limits = []

    def record(term):
        limits.append(term.grant._hold.limit_at)

    work = background.function(record, lambda term: term.proclaim("here"), record, UNTIL_LOST)
    with background.make(path, max_check_interval=600).running(work):
        wait_until(lambda: 2 == len(limits))

    assert limits[0] == limits[1]


@only_election
def test_each_term_is_logged_with_its_token(background, path, caplog):
    caplog.set_level(logging.INFO, "zkcoord.recipes")
    began = []
    with background.make(path).running(background.function(began.append, UNTIL_LOST)):
        wait_until(lambda: began)
    wait_logged(PATIENCE_S)
    (end,) = [fields for fields in events(caplog, "election.stepped_down") if fields["path"] == path]

    term = {"path": path, "token": began[0].token}
    assert [term] == [fields for fields in events(caplog, "election.won") if fields["path"] == path]
    assert term | {"reason": "stopped", "led_s": end["led_s"]} == end


@only_election
@pytest.mark.parametrize("store", ["zookeeper"], indirect=True)
def test_a_revoked_term_is_logged_as_such(background, path, caplog, zkcoord):
    caplog.set_level(logging.INFO, "zkcoord.recipes")
    began = []
    with background.make(path, on_lost="cancel").running(background.function(began.append, UNTIL_LOST)):
        wait_until(lambda: began)
        assert 0 == zkcoord("revoke", path, "--yes")[0]
        first, *_ = wait_until(lambda: events(caplog, "election.stepped_down"))

    assert "revoked" == first["reason"]


@pytest.mark.parametrize("store", ["zk_fake_store"], indirect=True)
def test_a_blocked_handler_delays_no_handover(background, path, caplog):
    class Blocked(logging.Filter):
        def filter(self, record):
            return unblocked.wait()

    unblocked = threading.Event()
    caplog.set_level(logging.DEBUG, "zkcoord.recipes")
    began = []
    work = background.function(began.append, UNTIL_LOST)
    with caplog.filtering(Blocked()):
        try:
            first = background.make(path)
            first.start(work)
            wait_until(lambda: began)
            background.make(path).start(work)
            assert background.stop(first, PATIENCE_S)
            wait_until(lambda: not began[-1].lost.is_set())
        finally:
            unblocked.set()
            wait_logged(PATIENCE_S)

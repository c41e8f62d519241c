"""What a read/write lock promises wherever it lives: on ZooKeeper, Redis and SQL, for threads and for asyncio."""

import threading

import pytest

from tests.support.checks.section import READER, Section
from tests.support.servers.stores import queued
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread
from zkcoord import (
    AcquireTimeoutError,
    AlreadyHeldError,
    NotHeldError,
    QueueConflictError,
    Status,
    UpgradeError,
)

pytestmark = [pytest.mark.fronts("threads", "asyncio"), pytest.mark.usefixtures("classes")]


@pytest.fixture
def rw(place):
    """A lock whose owner is the calling thread."""
    return place.read_write()


@pytest.fixture
def other(place):
    """The same lock in another process."""
    return place.read_write(client=place.clients())


@pytest.mark.fronts("threads")
def test_asking_the_whole_lock_says_which_sides_there_are(rw):
    for name in ("acquire", "try_acquire", "queue"):
        with pytest.raises(AttributeError, match=rf"call \.read\.{name}\(\) or \.write\.{name}\(\)"):
            getattr(rw, name)


# --- sharing and order


@pytest.mark.smoke
def test_readers_share_and_keep_a_writer_out(rw, other):
    grants = [in_thread(rw.read.acquire).result(PATIENCE_S) for _ in range(3)]
    assert None is in_thread(other.write.try_acquire).result(PATIENCE_S)
    queued(rw.read, 3)
    writer = in_thread(other.write.acquire)
    queued(rw.read, 4)
    assert [("read", True)] * 3 + [("write", False)] == [(one.kind, one.holds) for one in rw.read.queue()]
    for grant in grants:
        assert not writer.done()
        grant.release()
    writer.result(PATIENCE_S).release()
    assert () == rw.read.queue()


def test_readers_behind_a_writer_wake_together_when_it_leaves_and_not_before(rw, other):
    grant, together = rw.write.acquire(), threading.Barrier(4)

    def read(lock):
        with lock.read:
            return together.wait(PATIENCE_S)  # only passes when all four hold at once

    reading = [in_thread(read, lock) for lock in (rw, other, other, rw)]
    queued(rw.read, 5)
    assert 0 == together.n_waiting
    grant.release()
    assert [0, 1, 2, 3] == sorted(each.result(PATIENCE_S) for each in reading)


def test_a_queued_writer_is_not_overtaken_by_later_readers(rw, other):
    first = rw.read.acquire()
    writing = in_thread(other.write.acquire)
    queued(rw.read, 2)
    assert None is in_thread(rw.read.try_acquire).result(PATIENCE_S)
    queued(rw.read, 2)
    reading = in_thread(rw.read.acquire)
    queued(rw.read, 3)
    first.release()
    with writing.result(PATIENCE_S):
        assert not reading.done()
    assert reading.result(PATIENCE_S).release()


def test_writers_exclude_each_other_and_their_tokens_rise(place):
    section, tokens = Section(has_rival=lambda: len(place.read_write().write.queue()) > 1), []

    def work(lock):
        for _ in range(5):
            with lock.write as grant:
                section.visit()
                tokens.append(grant.token)
            with lock.read:
                section.visit(READER)

    for done in [in_thread(work, place.read_write(client=place.clients())) for _ in range(3)]:
        done.result(PATIENCE_S)
    section.check(visits=30)
    assert (15, sorted(set(tokens))) == (len(tokens), tokens)


@pytest.mark.timing
def test_timeout_tells_who_holds_and_leaves_nothing(place, other):
    other.read.queue()  # connects
    with place.read_write(label="nightly export").write:
        with pytest.raises(AcquireTimeoutError) as caught:
            in_thread(lambda: other.read.acquire(timeout=ANSWER_S)).result(PATIENCE_S)
        queued(other.read, 1)
    assert "label nightly export" in str(caught.value.holder)


# --- re-entry


def test_both_sides_re_enter(rw):
    for side in (rw.read, rw.write):
        with side as outer, side as inner:
            assert (outer.token, 1) == (inner.token, len(side.queue()))
        assert () == side.queue()
    with rw.write as outer, rw.read, rw.write as inner, rw.read:
        assert outer.token == inner.token


def test_not_reentrant_sides_raise_at_once(place):
    rw = place.read_write(reentrant=False)
    for side in (rw.read, rw.write):
        with side, pytest.raises(AlreadyHeldError):
            side.acquire()


# --- downgrade


def test_downgrade_keeps_the_place_and_the_token(rw, other):
    writer = rw.write.acquire()
    next_writer = in_thread(other.write.acquire)
    queued(rw.read, 2)
    reader = rw.read.acquire(timeout=PATIENCE_S)
    assert writer.token == reader.token
    assert writer.release()
    assert [("read", True), ("write", False)] == [(one.kind, one.holds) for one in rw.read.queue()]
    assert not next_writer.done()
    assert reader.release()
    next_writer.result(PATIENCE_S).release()
    assert () == rw.read.queue()


def test_downgraded_reader_shares_with_the_readers_right_behind(rw, other):
    writer = rw.write.acquire()
    following = in_thread(other.read.acquire)
    queued(rw.read, 2)
    with rw.read:
        assert not following.done()
        writer.release()
        assert following.result(PATIENCE_S).release()


def test_the_read_grant_may_also_be_released_first(rw):
    with rw.write as writer:
        rw.read.acquire().release()
        assert ["write"] == [one.kind for one in rw.read.queue()]
        with rw.read as again:
            assert writer.token == again.token


# --- upgrade


def test_a_reader_that_asks_for_the_write_lock_gets_an_error_at_once(rw):
    with rw.read:
        for attempt in (rw.write.acquire, rw.write.try_acquire):
            with pytest.raises(UpgradeError):
                attempt()
        assert 1 == len(rw.read.queue())
        assert rw.try_upgrade().release()


@pytest.mark.parametrize(("held", "wanted"), [("write", "read"), ("read", "write")])
def test_an_owner_does_not_wait_for_itself_on_two_threads(place, held, wanted):
    """Another thread of the owner waits for the side that is wanted, behind the one that is held."""
    before = place.read_write(owner="other").write.acquire()
    rw = place.read_write(owner="job", timeout=PATIENCE_S)
    first = in_thread(getattr(rw, held).acquire)
    queued(rw.read, 2)
    second = in_thread(getattr(rw, wanted).acquire)
    queued(rw.read, 3)
    before.release()
    grant = first.result(PATIENCE_S)

    if wanted == "read":
        with rw.read as reading:
            assert grant.token == reading.token
            assert second.result(PATIENCE_S).release()
    else:
        with pytest.raises(UpgradeError):
            rw.write.acquire()
    assert grant.release()
    assert wanted == "read" or second.result(PATIENCE_S).release()


def test_a_sole_reader_upgrades_and_keeps_reading(rw, other):
    reader = rw.read.acquire()
    writer = rw.try_upgrade()
    assert writer.token > reader.token
    assert None is in_thread(other.read.try_acquire).result(PATIENCE_S)
    assert rw.try_upgrade().release()  # re-enters
    reader.release()
    assert None is in_thread(other.read.try_acquire).result(PATIENCE_S)
    assert writer.release()
    queued(rw.read, 0)


@pytest.mark.parametrize("side", ["read", "write"])
def test_no_upgrade_beside_another_reader_or_before_a_waiting_writer(rw, other, side):
    with rw.read as reader:
        second = in_thread(getattr(other, side).acquire)
        queued(rw.read, 2)
        assert (None, Status.HELD) == (rw.try_upgrade(), reader.status)
        queued(rw.read, 2)
    assert second.result(PATIENCE_S).release()


def test_upgrade_without_a_read_grant_is_an_error(rw):
    with pytest.raises(NotHeldError):
        rw.try_upgrade()


# --- beside others


def test_a_plain_lock_on_the_path_is_a_conflict_for_both(place, other):
    with place.lock():
        for side in (other.read, other.write):
            with pytest.raises(QueueConflictError):
                side.acquire()
    with other.read, pytest.raises(QueueConflictError):
        place.lock().acquire()


@pytest.mark.parametrize("side", ["read", "write"])
def test_a_reader_behind_a_writer_that_waits_for_it_is_told(place, rw, other, side):
    """It holds the read lock through another client, and is not the first reader."""
    first = in_thread(other.read.acquire).result(PATIENCE_S)
    with rw.read:
        writing = in_thread(other.write.acquire)
        queued(rw.read, 3)
        with pytest.raises(AlreadyHeldError, match="another client"):
            getattr(place.read_write(client=place.clients()), side).acquire(timeout=PATIENCE_S)
        first.release()
    writing.result(PATIENCE_S).release()

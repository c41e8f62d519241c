"""Who may enter a lock that a transaction keeps: the cases of `Attempt._take_over`, without a framework."""

import pytest
import sqlalchemy.orm  # noqa: F401 - an acquire looks for kept locks only in a program with a framework

from zkcoord import (
    AlreadyHeldError,
    RedisLock,
    UpgradeError,
    ZkLock,
    ZkMultiLock,
    ZkReadWriteLock,
    ZkSemaphore,
)
from zkcoord._lock.database.kept import KeepingTransaction
from zkcoord.testing import fake_store

pytestmark = pytest.mark.servers("embedded")

#: Whose transaction keeps the lock. A session may outlast its request on this thread; Django's block cannot.
OWN, SESSION, BLOCK = "the caller's", "another request's session", "another thread's block"

#: The acquire gets the kept hold, gets a hold of its own, or finds the lock busy.
ENTERS, BESIDE, BUSY = "enters", "beside", "busy"


class Transaction(KeepingTransaction):
    still_held_message, deadlock_hint = "{} is kept", "commit"

    def __init__(self, whose):
        super().__init__()
        self.whose, self.may_outlive_request = whose, whose != BLOCK

    def _is_used_by_caller(self):
        return self.whose == OWN


def lock(**options):
    return lambda root, client: ZkLock(f"{root}/a", client=client, **options).try_acquire()


def both(**options):
    return lambda root, client: ZkMultiLock(
        [f"{root}/a", f"{root}/b"], client=client, **options
    ).try_acquire()


def permits(count, limit):
    return lambda root, client: ZkSemaphore(f"{root}/a", permits=limit, client=client).try_acquire(
        permits=count
    )


def side(name, **options):
    return lambda root, client: getattr(
        ZkReadWriteLock(f"{root}/a", client=client, **options), name
    ).try_acquire()


def on_redis(root, _):
    return RedisLock(f"{root}/a", client="redis://unused").try_acquire()


CASES = {
    "own": (OWN, lock(), lock(), ENTERS),
    "own, not reentrant": (OWN, lock(reentrant=False), lock(reentrant=False), ENTERS),
    "own, for another owner": (OWN, lock(owner="a"), lock(owner="b"), ENTERS),
    "own, on another store": (OWN, on_redis, lock(), BESIDE),
    "own, one of its paths": (OWN, both(owner="a"), lock(), ENTERS),
    "own, all of its paths": (OWN, both(owner="a"), both(), ENTERS),
    "own, more than its paths": (OWN, lock(owner="a"), both(), AlreadyHeldError),
    "own, as many permits": (OWN, permits(2, 2), permits(2, 2), ENTERS),
    "own, fewer permits": (OWN, permits(2, 2), permits(1, 2), ENTERS),
    "own, more permits that are free": (OWN, permits(1, 3), permits(2, 3), BESIDE),
    "own, more permits than are free": (OWN, permits(1, 2), permits(2, 2), BUSY),
    "own, a reader under its writer": (OWN, side("write", owner="a"), side("read", owner="b"), BESIDE),
    "own, a writer above its reader": (OWN, side("read", owner="a"), side("write", owner="b"), UpgradeError),
    "a session, the thread's next request": (SESSION, lock(), lock(), BUSY),
    "a session, its named owner": (SESSION, lock(owner="a"), lock(owner="a", reentrant=False), ENTERS),
    "a session, another owner": (SESSION, lock(owner="a"), lock(owner="b"), BUSY),
    "a block, its named owner": (BLOCK, lock(owner="a"), lock(owner="a", reentrant=False), AlreadyHeldError),
    "a block, another owner": (BLOCK, lock(owner="a"), lock(owner="b"), BUSY),
}

#: The program has not released its own grant yet, so the usual rules of re-entry apply.
IN_USE = {
    "not reentrant": (OWN, lock(reentrant=False), lock(reentrant=False), AlreadyHeldError),
    "another owner": (OWN, lock(owner="a"), lock(owner="b"), BUSY),
    "the same thread": (SESSION, lock(), lock(), ENTERS),
}


@pytest.fixture
def outcome(root, coordinator):
    def of(whose, kept, wanted, *, is_in_use):
        transaction, first = Transaction(whose), kept(root, coordinator)
        transaction.keep_lock(first)
        try:
            if not is_in_use:
                first.release()
            if (second := wanted(root, coordinator)) is None:
                return BUSY
            with second:
                return ENTERS if second._hold is first._hold else BESIDE
        except (AlreadyHeldError, UpgradeError) as error:
            return type(error)
        finally:
            first.release()
            transaction.end()

    with fake_store():
        yield of


@pytest.mark.parametrize(("whose", "kept", "wanted", "expected"), CASES.values(), ids=CASES)
def test_a_hidden_lock(outcome, whose, kept, wanted, expected):
    assert expected == outcome(whose, kept, wanted, is_in_use=False)


@pytest.mark.parametrize(("whose", "kept", "wanted", "expected"), IN_USE.values(), ids=IN_USE)
def test_a_kept_lock_that_is_still_in_use(outcome, whose, kept, wanted, expected):
    assert expected == outcome(whose, kept, wanted, is_in_use=True)

"""A try that fails is invisible to other clients, on every store and with every kind of lock."""

from itertools import count
from threading import Event

import pytest

from tests.support.waiting import PATIENCE_S, in_thread

pytestmark = pytest.mark.fronts("threads")

CLIENTS, TRIES = 4, 15

MAKERS = {
    "plain": lambda place, client: place.lock(client=client),
    "permit": lambda place, client: place.semaphore(1, client=client),
    "write": lambda place, client: place.read_write(client=client).write,
}


@pytest.mark.parametrize("kind", MAKERS)
def test_each_refusal_overlaps_with_a_grant(place, kind):
    """A grant counts from its call to the end of its release. Each try has a new lock object."""
    ticks, granted, refused = count(), [], []

    def keep_trying(client):
        for _ in range(TRIES):
            lock, began = MAKERS[kind](place, client), next(ticks)
            if grant := lock.try_acquire():
                grant.release()
            (granted if grant else refused).append((began, next(ticks)))

    MAKERS[kind](place, place.client).acquire().release()  # makes the table
    for call in [in_thread(keep_trying, client) for client in [place.clients() for _ in range(CLIENTS)]]:
        call.result(PATIENCE_S)
    assert [] == [
        (began, ended)
        for began, ended in refused
        if not any(began < released and called < ended for called, released in granted)
    ]


@pytest.mark.parametrize("kind", ["permits", "read/write", "upgrade"])
def test_heavy_tries_that_fail_keep_no_light_one_out(place, kind):
    is_over = Event()

    def try_once(client, is_heavy):
        if kind == "permits":
            return place.semaphore(3, client=client).try_acquire(permits=3 if is_heavy else 1)
        sides = place.read_write(client=client)
        if kind == "upgrade" and is_heavy:
            with sides.read:
                return sides.try_upgrade()
        return (sides.write if is_heavy else sides.read).try_acquire()

    def keep_failing(client):
        while not is_over.is_set():
            assert None is try_once(client, True)

    with try_once(place.clients(), False):
        calls = [in_thread(keep_failing, place.clients()) for _ in range(2)]
        try:
            released = in_thread(lambda: [try_once(place.client, False).release() for _ in range(TRIES)])
            assert all(released.result(PATIENCE_S))
        finally:
            is_over.set()
        for call in calls:
            call.result(PATIENCE_S)

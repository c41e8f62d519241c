"""Inside Django's ``atomic``, a release takes effect when the block ends."""

import os
import unittest
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, connections, transaction
from django.test import TestCase

from tests.recipes.reservation.conftest import names, on, take
from tests.support.servers.django_site import database, execute, in_stock  # noqa: F401
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, ConfigError, ConnectionLostError, Coordinator
from zkcoord._stores.choose import reservation_store_for
from zkcoord.recipes import AsyncReservation, Reservation


@pytest.fixture(params=["threads", "coroutines"])
def key(request, store, path):
    if request.param == "threads":
        return Reservation(path)
    methods = "acquire", "try_acquire", "renew", "release", "holders"
    return SimpleNamespace(**{one: async_to_sync(getattr(AsyncReservation(path), one)) for one in methods})


@on("zookeeper", "redis", "postgres")
@pytest.mark.parametrize("fails", [False, True])
def test_a_place_lasts_until_the_outermost_block_ends(key, fails):
    take(key, "a")
    with suppress(KeyError), transaction.atomic():
        with suppress(KeyError), transaction.atomic():
            answers = [key.release(name) for name in "aab"] + [key.renew("a", ttl=600)]
            raise KeyError
        assert ([True, False, False, False], ["a"]) == (answers, names(key))
        if fails:
            raise KeyError
    assert [] == names(key)


@on("memory")
@pytest.mark.parametrize(
    ("steps", "left"),
    [
        ("-a +a", "a"),
        ("-a +b", "b"),
        ("-a ?b", "b"),
        ("-a +a -a", ""),
        ("-a +b -b +a", "a"),
        ("-b -a +b", "b"),
    ],
)
def test_a_block_gives_back_and_takes_again(key, steps, left):
    calls = {"-": key.release, "+": partial(take, key), "?": partial(key.try_acquire, ttl=600)}
    take(key, "a")
    with transaction.atomic():
        for verb, name in steps.split():
            calls[verb](name)
    assert [*left] == names(key)


@on("memory")
def test_another_name_that_finds_room_frees_nothing(store, path):
    key = Reservation(path, places=2)
    take(key, "a")
    with transaction.atomic():
        key.release("a")
        take(key, "b")
        assert ["a", "b"] == names(key)
    assert ["b"] == names(key)


@on("zookeeper")
def test_the_end_spares_a_later_place_of_the_name(store, path):
    take(key := Reservation(path), "a", 0.01)
    wait_until(lambda: not key.holders())
    with transaction.atomic():
        assert key.release("a") is False
        in_thread(take, key, "a").result(PATIENCE_S)
    assert ["a"] == names(key)


@on("zookeeper", "redis", "postgres")
@pytest.mark.parametrize("call", ["acquire", "renew"])
def test_the_end_spares_a_place_that_another_thread_has_taken_again(key, path, call):
    take(key, "a")
    with transaction.atomic():
        assert key.release("a")
        assert in_thread(lambda: getattr(Reservation(path), call)("a", ttl=600)).result(PATIENCE_S)
        assert key.try_acquire("b", ttl=600) is None
    assert ["a"] == names(key)


@on("memory")
def test_a_second_release_ends_what_another_thread_has_taken_again(key, path):
    take(key, "a")
    with transaction.atomic():
        key.release("a")
        in_thread(take, Reservation(path), "a").result(PATIENCE_S)
        assert key.release("a") is True
    assert [] == names(key)


@on("zookeeper")
def test_an_acquire_on_another_store_cancels_no_release(store, path, hosts_of):
    key, other = Reservation(path), Reservation(path, client=hosts_of("memory"))
    take(key, "a")
    with transaction.atomic():
        key.release("a")
        take(other, "a")
    assert ([], ["a"]) == (names(key), names(other))


@on("memory")
def test_it_waits_for_the_blocks_of_all_databases(key, monkeypatch):
    monkeypatch.setitem(connections["manual"].settings_dict, "AUTOCOMMIT", True)
    take(key, "a")
    with transaction.atomic("manual"):
        with transaction.atomic():
            key.release("a")
        assert ["a"] == names(key)
    assert [] == names(key)


@on("memory")
def test_a_testcase_releases_as_production_does(store, path):
    key, seen = Reservation(path, places=2), []

    class Tests(TestCase):
        def test(self):
            for name in "ab":
                take(key, name)
            key.release("a")
            with transaction.atomic():
                key.release("b")
                seen.append(names(key))
            seen.append(names(key))

    unittest.defaultTestLoader.loadTestsFromTestCase(Tests).debug()
    assert [["b"], []] == seen


@on("memory")
@pytest.mark.parametrize("fails", [False, True])
def test_an_outage_at_the_end_is_logged_and_leaves_the_blocks_outcome(
    store, path, monkeypatch, caplog, fails
):
    key, kind = Reservation(path, places=3), type(reservation_store_for(None, path))
    tokens, remove = [take(key, name) for name in "abc"], kind.remove

    def remove_but_b(self, record, *more):
        if record.endswith(str(tokens[1])):
            raise ConnectionLostError("no answer in time")
        return remove(self, record, *more)

    monkeypatch.setattr(kind, "remove", remove_but_b)
    with suppress(KeyError), transaction.atomic():
        execute("INSERT INTO stock VALUES (1, 7)")
        for name in "abc":
            key.release(name, timeout=0.2)
        if fails:
            raise KeyError
    assert (["b", "c"], [] if fails else [(7,)]) == (names(key), in_stock())
    logged = (one for one in caplog.records if one.name == "zkcoord.recipes.reservation")
    assert [("ERROR", "b"), ("ERROR", "c")] == [
        (one.levelname, one.zkcoord_fields["holder"]) for one in logged
    ]


@on("memory")
@pytest.mark.parametrize("kind", [Reservation, AsyncReservation])
def test_the_end_waits_once_for_each_client_and_timeout(store, path, hosts_of, monkeypatch, kind):
    asked, release = [], kind._release

    def silent(self, store, holder, limit, blocks, seen):
        if not blocks:
            asked.append(holder)
            raise ConnectionLostError("no answer in time")
        return release(self, store, holder, limit, blocks, seen)

    def give_back(name, client, timeout):
        take(Reservation(f"{path}-{name}", client=client), name)
        call = kind(f"{path}-{name}", client=client).release
        assert (call if kind is Reservation else async_to_sync(call))(name, timeout=timeout)

    monkeypatch.setattr(kind, "_release", silent)
    other = hosts_of("sqlite")
    with transaction.atomic():
        for step in ("a", store, 20), ("b", store, 20), ("c", other, 20), ("d", store, 30), ("e", other, 20):
            give_back(*step)
    with transaction.atomic():
        give_back("f", store, 20)
    assert [*"acdf"] == asked


@on("zookeeper")
def test_a_client_that_is_closed_before_the_end_is_raised(store, path):
    @transaction.atomic
    def view():
        with Coordinator(store) as client:
            take(key := Reservation(path, client=client), "a")
            key.release("a")

    with pytest.raises(AcquireCancelledError, match="a may still have its place"):
        view()


@on("memory")
def test_a_child_that_closes_the_connection_releases_nothing(store, path, monkeypatch):
    take(key := Reservation(path), "a")
    with transaction.atomic():
        key.release("a")
        with monkeypatch.context() as child:
            child.setattr(os, "getpid", lambda: 1)
            connection.close()
    assert ["a"] == names(key)


def test_on_djangos_sqlite_file_a_block_that_has_written_gives_back_but_takes_no_place(path):
    key = Reservation(path, client=connection)
    take(key, "a")
    with transaction.atomic():
        execute("INSERT INTO stock VALUES (1, 7)")
        for call in (partial(take, key), partial(key.renew, ttl=600)):
            with pytest.raises(ConfigError, match=f"{path} cannot be reserved .*: take or renew the place"):
                call("a")
        assert key.release("a")
    assert [] == names(key)

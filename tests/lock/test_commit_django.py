"""`hold_until_commit` with Django's connections, which are in autocommit mode outside of ``atomic``."""

import sqlite3
import unittest
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.db import IntegrityError, connection, connections, transaction
from kazoo.client import KazooClient

from tests.support.faults.sessions import members
from tests.support.servers.django_site import database as database
from tests.support.servers.django_site import execute, in_stock
from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError, Coordinator, GrantLostError, SqlLock, ZkLock, hold_until_commit
from zkcoord._core.status import LossReason


@pytest.fixture
def lock(coordinator: Coordinator, path: str) -> ZkLock:
    return ZkLock(path, client=coordinator, timeout=PATIENCE_S)


def test_lock_in_djangos_own_database(tmp_path: Path) -> None:
    lock = SqlLock("/stock", client=partial(sqlite3.connect, tmp_path / "stock.db"), timeout=PATIENCE_S)
    with hold_until_commit(lock, connection):
        execute("INSERT INTO stock VALUES (1, 5)")
    assert [(5,)] == in_stock()
    with lock as grant, pytest.raises(ConfigError, match="begin a transaction"):
        grant.fence(connection)
    with pytest.raises(GrantLostError), hold_until_commit(lock, connection) as grant:  # noqa: PT012
        execute("UPDATE stock SET count = 99")
        grant.token -= 1  # that of an earlier holder
    assert [(5,)] == in_stock()


@pytest.mark.parametrize("is_connected", [False, True])
def test_nothing_is_there_of_a_body_that_raised(lock: ZkLock, is_connected: bool) -> None:
    if is_connected:
        execute("SELECT 1")
    with pytest.raises(ZeroDivisionError), hold_until_commit(lock, connection):  # noqa: PT012
        execute("INSERT INTO stock VALUES (1, 5)")
        raise ZeroDivisionError
    assert [] == in_stock()


@pytest.mark.parametrize("which", ["connection", "connections"])
def test_it_commits_before_the_release(lock: ZkLock, zk: KazooClient, which: str) -> None:
    seen: list[Any] = []
    with hold_until_commit(lock, connection if which == "connection" else connections["default"]) as grant:
        execute("INSERT INTO stock VALUES (1, 5)")
        assert [] == in_stock()
        transaction.on_commit(lambda: seen.extend([members(zk, lock.path), in_stock()]))
    assert [[grant.name], [(5,)]] == seen
    assert [] == members(zk, lock.path)


def test_a_lost_grant_is_not_committed(lock: ZkLock) -> None:
    with pytest.raises(GrantLostError), hold_until_commit(lock, connection) as grant:  # noqa: PT012
        execute("INSERT INTO stock VALUES (1, 5)")
        lock.break_holder(grant.token)
        assert grant.lost.wait(PATIENCE_S)
    assert [] == in_stock()


def test_a_callback_after_the_commit_may_take_the_lost_lock_but_the_body_may_not(lock: ZkLock) -> None:
    taken = []
    with hold_until_commit(lock, connection) as grant:
        transaction.on_commit(lambda: grant._hold.lose(LossReason.REVOKED))
        transaction.on_commit(lambda: taken.append(lock.acquire().release()))
    with suppress(GrantLostError), hold_until_commit(lock, connection) as grant:
        grant._hold.lose(LossReason.REVOKED)
        taken.append(lock.acquire().release())

    assert [True] == taken


def test_a_commit_that_the_database_refuses_is_an_error_and_releases(lock: ZkLock, zk: KazooClient) -> None:
    execute("CREATE TABLE shelf (stock INTEGER REFERENCES stock DEFERRABLE INITIALLY DEFERRED)")
    with pytest.raises(IntegrityError), hold_until_commit(lock, connection):
        execute("INSERT INTO shelf VALUES (17)")
    assert [] == execute("SELECT * FROM shelf") == members(zk, lock.path)


def test_an_open_block_and_autocommit_that_is_off_are_refused(lock: ZkLock, zk: KazooClient) -> None:
    def enter(where: Any) -> None:
        with hold_until_commit(lock, where):
            raise AssertionError("nothing would be committed at its end")

    with transaction.atomic(), pytest.raises(ConfigError, match="non_atomic_requests"):
        enter(connection)
    with pytest.raises(ConfigError, match="leave AUTOCOMMIT on"):
        enter(connections["manual"])
    with pytest.raises(ConfigError, match=r"from django\.db import connection"):
        enter(transaction)
    assert [] == members(zk, lock.path)


def test_it_works_in_test_cases_of_django(lock: ZkLock) -> None:
    """They wrap each test in a transaction, which they roll back."""
    from django.test import TestCase

    class InTransaction(TestCase):
        def runTest(self) -> None:
            with hold_until_commit(lock, connection):
                execute("INSERT INTO stock VALUES (1, 5)")
            with pytest.raises(ZeroDivisionError), hold_until_commit(lock, connection):  # noqa: PT012
                execute("INSERT INTO stock VALUES (2, 6)")
                raise ZeroDivisionError
            assert [(5,)] == execute("SELECT count FROM stock")

    result = unittest.TestResult()
    unittest.TestSuite([InTransaction()]).run(result)  # run() of a test alone begins no transaction
    assert [] == [text for _, text in result.errors + result.failures]
    assert [] == in_stock()


@pytest.mark.timing
def test_a_lock_in_the_same_database_can_be_taken_twice_in_a_test_case(tmp_path: Path) -> None:
    """The transaction of the first use never ends there, so it must not keep the lock."""
    from django.test import TestCase

    lock = SqlLock("/stock", client=partial(sqlite3.connect, tmp_path / "stock.db"), timeout=3.0)

    class InTransaction(TestCase):
        def runTest(self) -> None:
            for _ in range(2):
                with hold_until_commit(lock, connection):
                    pass

    result = unittest.TestResult()
    unittest.TestSuite([InTransaction()]).run(result)
    assert [] == [text for _, text in result.errors + result.failures]


def test_lock_on_connections_that_django_makes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(connections.settings["default"], "NAME", str(tmp_path / "shop.db"))
    lock = SqlLock("/locks/stock/tea", client=connection, timeout=PATIENCE_S)
    with lock as grant:
        assert [grant.token] == [member.token for member in lock.queue()]


def test_django_is_not_imported_by_zkcoord(run_script: Callable[..., str]) -> None:
    assert "False\n" == run_script(
        """
import sqlite3, sys, zkcoord

with zkcoord.Coordinator(HOSTS) as coordinator:
    with zkcoord.hold_until_commit(zkcoord.ZkLock(ROOT + "/lock", client=coordinator), sqlite3.connect(":memory:")):
        print("django" in sys.modules)
"""
    )

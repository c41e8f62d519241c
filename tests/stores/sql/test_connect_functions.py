"""zkcoord reads the variables of a connect function to tell clients apart. That never fails a function that works."""

import sqlite3

import pytest
import sqlalchemy
from django.utils.functional import SimpleLazyObject
from werkzeug.local import LocalProxy

from tests.support.waiting import PATIENCE_S
from zkcoord import SqlLock
from zkcoord._stores.sql import DRIVER


def cyclic(**settings):
    settings["root"] = settings
    return settings


VALUES = {
    "unset": lambda: None,
    "cyclic": cyclic,
    "huge number": lambda: 10**5000,
    "lazy string": lambda: SimpleLazyObject(lambda: "shop"),
    "lazy object that fails": lambda: SimpleLazyObject(lambda: 1 / 0),
    "proxy that fails, in a dictionary": lambda: {"tenant": LocalProxy(lambda: 1 / 0)},
}


def connectors(file, value):
    if value is not None:
        unused = value
    return [lambda: sqlite3.connect(file or unused, check_same_thread=False) for _ in range(2)]


@pytest.mark.parametrize("make", VALUES.values(), ids=VALUES)
def test_variable_that_cannot_be_read(tmp_path, make):
    value = make()
    first, second = connectors(tmp_path / "shop.db", value)
    with (
        SqlLock("/a", client=first, timeout=PATIENCE_S) as grant,
        SqlLock("/a", client=second, timeout=0) as again,
    ):
        assert grant.token == again.token
    engines = [sqlalchemy.create_engine("sqlite://", creator=first) for _ in range(2)]
    assert SqlLock("/a", client=engines[0], timeout=PATIENCE_S).acquire().release()
    assert DRIVER.is_same_store(*engines)


def test_cyclic_settings_that_a_loop_changes_lead_to_each_database(tmp_path):
    settings, locks = cyclic(), []
    for name in "ab":
        settings["file"] = tmp_path / name
        locks.append(SqlLock("/a", client=lambda: sqlite3.connect(settings["file"]), timeout=PATIENCE_S))
        assert locks[-1].acquire().release()
        assert settings["file"].exists()


def test_variables_that_are_set_later_lead_to_each_database(tmp_path):
    def lock_of(name):
        lock = SqlLock("/a", client=lambda: sqlite3.connect(file), timeout=PATIENCE_S)
        file = tmp_path / name
        return lock

    for name, lock in {name: lock_of(name) for name in "ab"}.items():
        assert lock.acquire().release()
        assert (tmp_path / name).exists()

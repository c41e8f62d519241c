"""zkcoord reads the variables of a connect function to tell clients apart. That never fails a function that works."""

import sqlite3
from functools import partial

import pytest
import sqlalchemy
from django.utils.functional import SimpleLazyObject
from werkzeug.local import LocalProxy

from tests.support.waiting import PATIENCE_S
from zkcoord import SqlLock
from zkcoord._runtime import settings as zkcoord_settings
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


FILE = None


@pytest.mark.parametrize(
    ("kind", "count"),
    [
        *((kind, 1) for kind in ("closure", "global", "dictionary")),
        *((kind, 0) for kind in ("default", "partial", "url", "engine")),
    ],
)
def test_function_whose_variables_have_changed_gets_one_warning(tmp_path, caplog, monkeypatch, kind, count):
    def connect_anew():
        grant = lock.acquire()
        assert grant.release()
        grant._renewer.pool.connections.disconnect(0.0)  # only this one: those of other tests may be busy
        return [record.getMessage() for record in caplog.records if record.name == "zkcoord.settings"]

    global FILE
    monkeypatch.setattr(zkcoord_settings, "_said", set())
    login = {}
    FILE = login["database"] = file = tmp_path / "secret-1"
    clients = {
        "closure": lambda: sqlite3.connect(file),
        "global": lambda: sqlite3.connect(FILE),
        "dictionary": lambda: sqlite3.connect(**login),
        "default": lambda file=file: sqlite3.connect(file),
        "partial": partial(sqlite3.connect, file),
        "url": f"sqlite:///{file}",
        "engine": sqlalchemy.create_engine("sqlite://", creator=lambda: sqlite3.connect(file)),
    }
    lock = SqlLock("/a", client=clients[kind], timeout=PATIENCE_S)
    assert [] == connect_anew() == connect_anew()

    for name in "secret-2", "secret-3":
        FILE = login["database"] = file = tmp_path / name
        warnings = connect_anew()
        assert count == len(warnings)
    assert all("URL, or functools.partial" in one and "secret" not in one for one in warnings)

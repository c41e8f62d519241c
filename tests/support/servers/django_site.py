"""Django in the tests' own process, on SQLite. Its settings can be made only once, so all tests share them."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import django
import pytest
from django.conf import settings
from django.db import connection, connections

from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord._stores.leases import lease

if not settings.configured:
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "OPTIONS": {"timeout": PATIENCE_S}}
    settings.configure(
        DATABASES={"default": sqlite, "manual": {**sqlite, "AUTOCOMMIT": False}}, LOGGING_CONFIG=None
    )
    django.setup()


@pytest.fixture(autouse=True)
def database(tmp_path: Path) -> Iterator[None]:
    """Django on a file of the test's own, not connected yet, as in each new thread."""
    for each in connections.all():
        each.settings_dict["NAME"] = str(tmp_path / "stock.db")
    in_thread(
        lambda: (execute("CREATE TABLE stock (id INTEGER PRIMARY KEY, count INTEGER)"), connection.close())
    ).result(PATIENCE_S)
    yield
    connections.close_all()


def forget_clients() -> None:
    """
    Call after ``default`` has stood for another database.

    zkcoord has one client for each alias, with its dialect. A failed test's variables would keep that for later tests.
    """
    lease._registry._by_key.clear()


def execute(statement: str) -> list[Any]:
    with connection.cursor() as cursor:
        return cursor.execute(statement).fetchall()


def in_stock() -> list[Any]:
    """What another connection sees, which is only what is committed."""
    return in_thread(lambda: (execute("SELECT count FROM stock"), connection.close())).result(PATIENCE_S)[0]

"""A transaction of each framework keeps a plain lock under which it has written."""

import pytest
from django.db import transaction
from sqlalchemy import create_engine

from tests.support.checks import kept_by_connections, kept_by_sessions
from tests.support.checks.kept_by_connections import connection as connection
from tests.support.checks.kept_by_sessions import session as session
from tests.support.servers.django_site import database as database
from tests.support.servers.django_site import execute, in_stock
from zkcoord import ZkLock

pytestmark = pytest.mark.servers("embedded")


@pytest.fixture
def engine(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    yield engine
    engine.dispose()


@pytest.fixture
def lock(coordinator, root):
    return lambda name="a", **options: ZkLock(f"{root}/{name}", client=coordinator, **options)


def test_djangos_block_keeps_the_lock_of_a_write(lock):
    with transaction.atomic():
        with lock("read"):
            execute("SELECT count FROM stock")
        with lock("write"):
            execute("INSERT INTO stock VALUES (1, 5)")
        assert [0, 1] == [len(lock(name).queue()) for name in ("read", "write")]

    assert ([(5,)], 0) == (in_stock(), len(lock("write").queue()))


class TestSessions(kept_by_sessions.Checks):
    pass


class TestConnections(kept_by_connections.Checks):
    pass

"""A session's older snapshot on MariaDB. `real_mysql` runs the same on MySQL."""

import pytest
from sqlalchemy import create_engine

from tests.stores.sql.keeping import lock as lock
from tests.stores.sql.keeping import servers as servers
from tests.support.checks import old_rows
from tests.support.checks.kept_by_sessions import session as session
from tests.support.servers.databases import MariaDb

pytestmark = [pytest.mark.system, pytest.mark.servers("embedded")]


@pytest.fixture
def engine(servers):
    engine = create_engine(f"mysql+pymysql://root@127.0.0.1:{servers[MariaDb].port}/shop")
    yield engine
    engine.dispose()


class TestOldRows(old_rows.Checks):
    pass

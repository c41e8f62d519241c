"""The messages of semaphores and read/write locks on MariaDB. ``real_mysql.py`` repeats this on MySQL itself."""

import pytest

from tests.support.checks import roster_messages
from tests.support.servers.databases import MariaDb

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def mysql(started):
    return started(MariaDb)


class TestRosterMessages(roster_messages.Checks):
    pass

"""The message that takes a used path on MariaDB. ``real_mysql.py`` repeats this on MySQL itself."""

import pytest

from tests.support.checks import used_paths
from tests.support.servers.databases import MariaDb

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def mysql(started):
    return started(MariaDb)


class TestUsedPaths(used_paths.Checks):
    pass

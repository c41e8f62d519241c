"""A statement that collides with another transaction is tried again, and is not reported as an obstacle."""

import pymysql
import pytest

from zkcoord._stores.leases.error_kinds import ErrorKind
from zkcoord._stores.sql.errors import classify, is_locked


@pytest.mark.parametrize("number", [1213, 1020], ids=["deadlock", "snapshot isolation"])
def test_collision_in_mariadb_is_transient(number):
    error = pymysql.OperationalError(number, "try restarting transaction")
    assert (True, ErrorKind.OUTAGE) == (is_locked(error), classify(error))

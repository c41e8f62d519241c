"""Servers that the tests of one file share."""

from contextlib import ExitStack

import pytest

from tests.support.servers.databases import NoServerError
from tests.support.servers.zookeeper import is_real_required


@pytest.fixture(scope="module")
def started():
    """A function that starts a server of ``tests.support.servers.databases``, which lives until the end of the file."""

    def start(kind, *arguments):
        try:
            return stack.enter_context(kind(*arguments))
        except NoServerError as error:
            if is_real_required():
                pytest.fail(f"ZKCOORD_REQUIRE_REAL is set, but: {error}", pytrace=False)
            pytest.skip(str(error))

    with ExitStack() as stack:
        yield start

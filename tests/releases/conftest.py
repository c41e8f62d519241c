from contextlib import ExitStack

import pytest

from tests.support.servers.databases import NoServerError
from tests.support.servers.zookeeper import is_real_required


@pytest.fixture
def started():
    """``started(Redis)``: a server until the end of the test, which is skipped if there is none."""

    def start(kind):
        try:
            return stack.enter_context(kind())
        except NoServerError as error:
            if is_real_required():
                raise
            pytest.skip(str(error))

    with ExitStack() as stack:
        yield start

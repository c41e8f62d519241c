"""
A plugin for pytest that gives each try more time for its server's answer, unless the test has the mark ``timing``.

A try, such as `try_acquire` or ``timeout=0``, gives up after a second, and so does a listing that asks for the state
of clients. One pause of the machine or its disk would fail any test with either. Tests in virtual time keep the second.
"""

from functools import wraps

import pytest

from zkcoord import Coordinator
from zkcoord._stores.leases import acquire
from zkcoord.cli.common import liveness

#: So many seconds more. A test whose try gets no answer takes that much longer.
MORE_S = 9.0


@pytest.fixture(autouse=True)
def _patient_tries(request):
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("timing") and "virtual" not in request.fixturenames:
            usual = Coordinator.try_s.fget
            patch.setattr(Coordinator, "try_s", property(wraps(usual)(lambda self: usual(self) + MORE_S)))
            patch.setattr(acquire, "_TRY_TIMEOUT_S", acquire._TRY_TIMEOUT_S + MORE_S)
            patch.setattr(liveness, "_SERVER_TIMEOUT_S", liveness._SERVER_TIMEOUT_S + MORE_S)
        yield

"""The coordinators with short sessions that all tests of faults use."""

from tests.promises.conftest import direct, make_coordinator, proxied, proxy

__all__ = ["direct", "make_coordinator", "proxied", "proxy"]

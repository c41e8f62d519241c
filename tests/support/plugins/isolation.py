"""A plugin for pytest that ends what would go on beside later tests, so that the order of files does not matter."""

import signal
import sys

import pytest

from zkcoord._runtime import process
from zkcoord._stores.zookeeper.coordinator import default as _default
from zkcoord.cli.common.signals import FORWARDED_SIGNALS

_failures = []


def pytest_exception_interact(call):
    """Keep a failed test's variables. Its grants and sockets would warn when collected, and so fail a later test."""
    _failures.append(call.excinfo)


@pytest.fixture(autouse=True)
def _same_signal_handlers():
    """A command that runs in this process keeps its handlers, as it should. Later tests would get no Ctrl-C."""
    before = {number: signal.getsignal(number) for number in FORWARDED_SIGNALS}
    yield
    for number, handler in before.items():
        if handler is not None and signal.getsignal(number) is not handler:
            signal.signal(number, handler)


@pytest.fixture(autouse=True)
def _no_kept_connections():
    """They would lead to servers that are gone, and count against the limit of clients that a later test may keep."""
    yield
    if registry := sys.modules.get("zkcoord._stores.leases.registry"):
        registry.kept._servers.clear()


@pytest.fixture(scope="module", autouse=True)
def _nothing_held_after_a_file():
    """Close coordinators and forget leases. They would go on asking servers that are gone, and log that."""
    before = {one for one in list(process._resources) if one.is_in_use}
    yield
    for one in set(process._resources) - before:
        if one.is_in_use:
            one.close(timeout=0.2)
            getattr(one, "leases", {}).clear()


@pytest.fixture(scope="module", autouse=True)
def _unused_default_coordinator():
    """Once it was used, `configure` refuses other options."""
    _default.reset()
    yield
    _default.reset()

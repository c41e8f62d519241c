"""
A plugin for pytest that keeps the garbage collector away from pytest's own objects and the loaded modules.

With all tests collected, a full collection takes a third of a second and stops every thread. Each test that runs an
event loop asks for one. The objects of a test are still collected, but less often.
"""

import gc

import pytest

_USUAL_THRESHOLD = gc.get_threshold()


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)  # instead of 700 new objects: most of those are in use until their test ends
        gc.enable()


@pytest.fixture
def usual_collector():
    """Collect as often as in any program: waiting garbage counts as resident memory."""
    before = gc.get_threshold()
    gc.set_threshold(*_USUAL_THRESHOLD)
    yield
    gc.set_threshold(*before)


@pytest.fixture(scope="module", autouse=True)
def _freeze_what_a_file_leaves():
    yield
    gc.collect()
    gc.freeze()

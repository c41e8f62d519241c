"""
A plugin for pytest that leaves out combinations of a test's cases with servers and front ends: all would take too long.

Each case runs on one front end, since both are made from one text, and on the real server if that front end has it.
Each test keeps all of its front ends, and the real server.
``ZKCOORD_TEST_VARIANTS=all``, or any other value, turns this off.
"""

import os
import zlib
from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.fronts import FRONTS, parameters
from tests.support.transports import TRANSPORTS

TESTS = Path(__file__).parents[2]

#: The parameters that choose a server for a test of the client. Tests of the embedded server itself have others.
SERVERS = ("hosts", "place")

#: These stay on both servers: commands ask a server about itself, and each kind has its own TLS.
ON_BOTH = ("cli", "kazoo")


def front_of(item: pytest.Item) -> tuple[str, ...]:
    return tuple(value for name, value in parameters(item).items() if _is_front(name, value))


def server_of(item: pytest.Item) -> str | None:
    if any(item.path.is_relative_to(TESTS / name) for name in ON_BOTH):
        return None
    values = map(parameters(item).get, SERVERS)
    return next((value for value in values if _is_one_of(value, ("embedded", "real"))), None)


def setting_of(item: pytest.Item) -> tuple[object, ...]:
    return front_of(item), server_of(item)


def case_of(item: pytest.Item) -> tuple[int, ...]:
    """Return what is the same for all servers and front ends. pytest gives them all the very same objects."""
    ignored = SERVERS if server_of(item) else ()
    chosen = parameters(item).items()
    return tuple(id(value) for name, value in chosen if name not in ignored and not _is_front(name, value))


def _is_front(name: str, value: object) -> bool:
    """With and without TLS count as front ends, too."""
    return _is_one_of(value, TRANSPORTS if name == "transport" else FRONTS)


def _is_one_of(value: object, words: tuple[str, ...]) -> bool:
    return isinstance(value, str) and value in words


def choose(variants: list[pytest.Item]) -> set[pytest.Item]:
    """Return those variants of one test that are to run: the same in each run."""
    cases = defaultdict(lambda: defaultdict(list))
    for item in variants:
        cases[case_of(item)][front_of(item)].append(item)
    chosen, spare = [], {}
    for fronts in cases.values():
        best = [[item for item in items if server_of(item) == "real"] or items for items in fronts.values()]
        # By lot, not in turns: with two values of the last parameter, each would always meet the same front end.
        chosen += min(best, key=lambda items: zlib.crc32(items[0].nodeid.encode()))
        spare |= {setting_of(items[0]): items for items in best}
    met = set(map(setting_of, chosen))
    return {*chosen, *(item for setting, items in spare.items() if setting not in met for item in items)}


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if os.environ.get("ZKCOORD_TEST_VARIANTS"):
        return
    tests = defaultdict(list)
    for item in items:
        tests[item.nodeid.partition("[")[0]].append(item)
    chosen = {item for variants in tests.values() for item in choose(variants)}
    items[:] = [item for item in items if item in chosen]

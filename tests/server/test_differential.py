"""
The embedded server against a real one: random operations of several clients, played on both, must look the same.

Differences that this found stand below as tests of their own, with the smallest sequence that showed them.
"""

import os
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.support.checks.differential import OPEN, Step, compare, first_difference
from tests.support.samples.random_steps import (
    STEPS,
)
from tests.support.servers import versions
from tests.support.servers.zk_raw import digest_auth
from tests.support.servers.zookeeper import NoZooKeeperError, ZooKeeperServer, is_real_required
from zkcoord.server import EmbeddedServer
from zkcoord.server import records as r
from zkcoord.server.codes import Op

# 20 ms each, and the same ones in each ordinary run; `python -m tests.tools.full differential` draws others.
EXAMPLES = int(os.environ.get("ZKCOORD_DIFFERENTIAL_EXAMPLES", "200"))

pytestmark = [pytest.mark.system, pytest.mark.real, pytest.mark.slow, pytest.mark.timeout(max(120, EXAMPLES))]

# No container or TTL node may go while a sequence runs: it would take a zxid.
NEVER_S = 86_400


@pytest.fixture(scope="module")
def servers() -> Iterator[tuple[str, str]]:
    try:
        real = ZooKeeperServer(container_check_ms=NEVER_S * 1000).start()
    except NoZooKeeperError as error:
        if is_real_required():
            pytest.fail(f"ZKCOORD_REQUIRE_REAL is set, but: {error}", pytrace=False)
        pytest.skip(str(error))
    needs_read = versions.exists_needs_read(versions.version_of(real.hosts))
    with EmbeddedServer(container_check_interval=NEVER_S, exists_needs_read=needs_read) as embedded:
        yield embedded.hosts, real.hosts
    real.stop()


@settings(
    max_examples=EXAMPLES,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
@given(steps=st.lists(STEPS, min_size=5, max_size=40))
def test_random_operations_look_the_same_on_both(servers: tuple[str, str], steps: list[Step]) -> None:
    embedded, real = compare(*servers, steps)

    assert first_difference(real, embedded) == ""


# --- found differences -------------------------------------------------------------------------------------------

UNREADABLE = (r.ACL(30, r.Id("world", "anyone")),)


@pytest.mark.parametrize(
    "steps",
    [
        [
            Step(0, Op.SYNC, r.NullablePathRequest("/\U0001f600")),
            Step(0, Op.SYNC, raw=b"\0\0\0\x05/\xf0\x9f\x98\x80"),  # the same, encoded properly
            Step(0, Op.SYNC, raw=b"\0\0\0\x05/\xf0\x9f\xed\xa0"),
        ],
        [
            Step(0, Op.EXISTS, r.PathWatchRequest("/a", True)),
            Step(0, Op.CREATE, r.CreateRequest("/a", b"", UNREADABLE, 0)),
            Step(0, Op.GET_CHILDREN, r.PathWatchRequest("", True)),
            Step(0, Op.DELETE, r.PathVersionRequest("/a", -1)),
            Step(0, Op.CREATE, r.CreateRequest("/a", b"", OPEN, 0)),
        ],
        [
            Step(0, Op.ADD_WATCH, r.PathTypeRequest("!", 0)),
            Step(1, Op.CHECK_WATCHES, r.PathTypeRequest("!", 1)),
            Step(0, Op.REMOVE_WATCHES, r.PathTypeRequest("!", 3)),
        ],
        [
            Step(0, Op.CREATE, r.CreateRequest("/a", b"", UNREADABLE, 0)),
            Step(0, Op.EXISTS, r.PathWatchRequest("/a", True)),
            Step(0, Op.EXISTS, r.PathWatchRequest("/a/missing", False)),
            Step(0, Op.SET_ACL, r.SetACLRequest("/a", OPEN, -1)),
            Step(0, Op.DELETE, r.PathVersionRequest("/a", -1)),
        ],
        [
            Step(0, Op.AUTH, digest_auth("one:1")),
            Step(0, Op.AUTH, digest_auth("two:2")),
            Step(0, Op.CREATE, r.CreateRequest("/a", b"", (r.ACL(31, r.Id("auth", "")),), 0)),
        ],
    ],
    ids=[
        "texts beyond U+FFFF",
        "events on unreadable nodes",
        "watches on the empty path",
        "exists without rights",
        "the scheme auth with two users",
    ],
)
def test_found_difference_is_gone(servers: tuple[str, str], steps: list[Step]) -> None:
    embedded, real = compare(*servers, steps)

    assert first_difference(real, embedded) == ""

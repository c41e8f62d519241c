"""Released locks are soon forgotten, and their tokens rise all the same."""

import time
import uuid

import pytest

from tests.support.checks.token_floor import HOUR_US, check_released_rows, run
from tests.support.servers import lease_places
from tests.support.servers.lease_places import on
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Prefixed, RedisLock
from zkcoord._stores.leases.backend import RELEASED_TOKEN_TTL_S

place = lease_places.place


def servers_of(place):
    return place.client if isinstance(place.client, list) else [place.client]


def ttls(place):
    return sorted(server.ttl(f"zkcoord:token:{place.path}") for server in servers_of(place))


@on("redis", "redlock")
def test_floor_takes_over_the_token_of_a_released_lock(place):
    with place.lock() as grant:
        wait_until(lambda: ttls(place)[0] > RELEASED_TOKEN_TTL_S)
    wait_until(lambda: ttls(place)[-1] <= RELEASED_TOKEN_TTL_S)
    for server in servers_of(place):
        assert int(server.get("zkcoord:token:")) >= grant.token
        assert [f"zkcoord:token:{place.path}".encode()] == server.keys(f"*{place.path}")


@on("redis", "redlock")
def test_token_rises_above_the_floor_after_the_clock_was_set_back(place):
    prefix, floor = uuid.uuid4().hex, time.time_ns() // 1000 + HOUR_US
    for server in servers_of(place):
        server.set(f"{prefix}:zkcoord:token:", floor)
    with place.lock(client=Prefixed(place.client, prefix)) as grant:
        assert grant.token > floor
    # Earlier releases would not find it in the floor.
    assert (
        max(server.ttl(f"{prefix}:zkcoord:token:{place.path}") for server in servers_of(place))
        > RELEASED_TOKEN_TTL_S
    )


@on("redis")
def test_floor_never_sinks(place):
    older, newer = (place.lock(f"{place.path}/{name}").acquire() for name in "ab")
    assert newer.release()
    assert older.release()
    assert int(place.client.get("zkcoord:token:")) >= newer.token


@on("redis")
def test_user_who_may_not_use_the_floor_keeps_its_tokens_for_a_day(place):
    place.client.execute_command(*f"ACL SETUSER narrow on nopass ~zkcoord:*{place.path} +@all".split())
    url = f"redis://narrow:any@127.0.0.1:{place.client.get_connection_kwargs()['port']}"
    assert RedisLock(place.path, client=url).acquire(timeout=PATIENCE_S).release()
    assert ttls(place)[0] > RELEASED_TOKEN_TTL_S


@on("redis", "postgres", "sqlite", "mariadb")
def test_token_of_an_overdue_hold_stays_for_its_record(place):
    grant = place.lock(lease=600).acquire()
    grant._lease.lease_began_at -= 595  # past the deadline, but the server still has it
    assert not grant.release()
    wait_until(place.is_free)
    if place.kind == "redis":
        assert ttls(place)[0] > RELEASED_TOKEN_TTL_S
    else:
        assert [(0,)] == run(place.client, f"SELECT until FROM zkcoord_locks WHERE name = '{place.path}'")


@pytest.mark.slow
@on("postgres", "pgbouncer", "sqlite", "mariadb")
def test_floor_takes_over_the_tokens_of_released_rows(place):
    check_released_rows(place.client)

"""Format 6: reservations, unique tasks and rate limits, as literal data and as each release has recorded them."""

import json
import re
import sqlite3
import time
from contextlib import closing

import pytest

from tests.releases.running import fresh_host
from tests.releases.samples import assert_same, load, redis_servers, releases, restore_keys, restored_znodes
from tests.support.waiting import PATIENCE_S
from tests.tools.record import record_places
from zkcoord import Coordinator, SqlLock, close_connections
from zkcoord.cli.app import run
from zkcoord.recipes import Reservation

pytestmark = pytest.mark.system

#: By name. The third has expired.
RECORDS = {
    "%place-1": '{"v":1,"recipe":"reservation","ttl_ms":0,"holder":"web-1","token":1,"places":3}',
    "%place-2": '{"v":1,"recipe":"reservation","ttl_ms":7200000,"holder":"web-2","token":2,"places":2,'
    '"taken_ms":1798320888737}',
    "%place-3": '{"v":1,"recipe":"reservation","ttl_ms":1,"holder":"web-3","token":3,"places":3}',
    "%pause-00ff00ff00ff00ff": '{"v":1,"recipe":"reservation","ttl_ms":3600000,"holder":"operator@host-1","token":0,'
    '"places":0,"reason":"errors rise"}',
}


@pytest.fixture(params=["zookeeper", "redis", "sql"])
def literal(request, embedded_server, tmp_path):
    """Store `RECORDS` at /restart. Gives the hosts, a client, and a function that returns the data by name."""
    ms = time.time_ns() // 10**6 - 1000
    if request.param == "zookeeper":
        with Coordinator(embedded_server.hosts) as client:
            kazoo = client.connect(PATIENCE_S)
            for name, data in RECORDS.items():
                kazoo.create(f"/restart/{name}", data.encode(), makepath=True)

            def stored():
                names = set(kazoo.get_children("/restart")) - {"%line"}
                return {name: kazoo.get(f"/restart/{name}")[0].decode() for name in names}

            yield embedded_server.hosts, client, stored
    elif request.param == "redis":
        with redis_servers(1) as (url, [redis]):
            key = "zkcoord:places:/restart/%line"
            redis.hset(key, mapping={f"/restart/{name}": f"7 {ms} {data}" for name, data in RECORDS.items()})
            yield (
                url,
                url,
                lambda: {path[9:]: one.split(" ", 2)[2] for path, one in redis.hgetall(key).items()},
            )
    else:
        url, line = f"sqlite:///{tmp_path}/locks.db", "/restart/%line"
        SqlLock("/other", client=url).acquire(timeout=PATIENCE_S).release()
        with closing(sqlite3.connect(tmp_path / "locks.db", isolation_level=None)) as database:
            database.execute(
                "CREATE TABLE zkcoord_records (lock_name TEXT NOT NULL, name TEXT NOT NULL, lock_path TEXT NOT NULL,"
                " path TEXT NOT NULL, data TEXT NOT NULL, version BIGINT NOT NULL, changed BIGINT NOT NULL,"
                " PRIMARY KEY (lock_name, name))"
            )
            rows = [(line, f"/restart/{name}") * 2 + (data, 7, ms * 1000) for name, data in RECORDS.items()]
            database.executemany("INSERT INTO zkcoord_records VALUES (?, ?, ?, ?, ?, ?, ?)", rows)
            yield (
                url,
                url,
                lambda: dict(database.execute("SELECT substr(path, 10), data FROM zkcoord_records")),
            )
    close_connections()


def test_literal_records_are_read_and_written(literal, capsys):
    hosts, client, stored = literal
    key = Reservation("/restart", places=3, client=client)

    first, second = key.holders()
    assert [("web-1", 1, 3), ("web-2", 2, 2)] == [first[:3], second[:3]]
    assert (None, 1798320888.737) == (first.remaining, second.since.timestamp())
    assert 7000 < second.remaining <= 7200
    assert 0 == run(["holders", "/restart", "--hosts", hosts, "--json"])
    pause = json.loads(capsys.readouterr().out)[0]
    assert ("paused by operator@host-1", "errors rise") == (pause["label"], pause["note"])

    assert 2 == Reservation("/restart", places=2, client=client).acquire(
        "web-2", ttl=7200, timeout=PATIENCE_S
    )
    assert key.release("web-1")
    assert key.try_acquire("web-4", ttl=None) is None
    assert 0 == run(["resume", "/restart", "--hosts", hosts])
    token = key.acquire("web-4", ttl=None, timeout=PATIENCE_S)
    new = f'{{"v":1,"recipe":"reservation","ttl_ms":0,"holder":"web-4","token":{token},"places":3}}'
    assert {"%place-2": RECORDS["%place-2"], f"%place-{token}": new} == stored()

    assert 0 == run(["pause", "/restart", "--hosts", hosts, "--for", "1h", "--reason", "errors rise"])
    ((name, data),) = (one for one in stored().items() if "pause" in one[0])
    assert re.fullmatch("%pause-[0-9a-f]{16}", name)
    assert RECORDS["%pause-00ff00ff00ff00ff"] == re.sub(
        '"holder":"[^"]+"', '"holder":"operator@host-1"', data
    )


def with_lasting_kinds(sample):
    """
    Return the sample with nine years for each place that has a kind, and for each pause.

    Neither `unique_ttl` nor a pause can be longer than one.
    """
    lifetime = r'(?<=ttl_ms\\":)\d+(?=[^}]*("kind\\":|"places\\":0))'
    return json.loads(re.sub(lifetime, str(9 * 365 * 86_400_000), json.dumps(sample)))


@pytest.fixture(
    scope="module",
    params=[
        (program, release)
        for program in ("reservations", "unique", "kinds", "starts", "windows")
        for release in ("today", *releases(f"{program}-sql.json"))
    ],
    ids="-".join,
)
def samples(request):
    """Gives a function that returns the sample of a store, and the program that reads it."""
    program, release = request.param
    if release != "today":
        return lambda store: (with_lasting_kinds(load(release, f"{program}-{store}")), f"{program}.read")
    found = {}
    with fresh_host() as host:
        record_places(host, found.__setitem__, program)
    return lambda store: (found[f"{program}-{store}"], f"{program}.read")


def test_recorded_places_go_on_in_znodes(samples):
    sample, read = samples("zookeeper")
    with fresh_host() as host, restored_znodes(host.hosts, sample["stored"]):
        assert_same(sample["read"], host.call(read, "zookeeper"))


def test_recorded_places_go_on_in_a_table(samples):
    sample, read = samples("sql")
    with fresh_host() as host, closing(sqlite3.connect(host.folder / "locks.db")) as database:
        database.executescript("\n".join(sample["stored"]))
        assert_same(sample["read"], host.call(read, "sqlite:///locks.db"))


def test_recorded_places_go_on_in_redis(samples):
    sample, read = samples("redis")
    with fresh_host() as host, redis_servers(1) as (store, [redis]):
        restore_keys(redis, sample["stored"])
        assert_same(sample["read"], host.call(read, store))

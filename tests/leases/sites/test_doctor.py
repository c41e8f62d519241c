"""`zkcoord doctor` on Redis and databases that are set up badly."""

import json

import psycopg
import pymysql
import pytest

from tests.support.databases import MariaDb, PgBouncer, Postgres, Redis
from zkcoord.leases.redis.health import check_settings
from zkcoord.recipes import RunOnce

GOOD = {"maxmemory_policy": "noeviction", "maxmemory": "0", "aof_enabled": "1", "role": "master"}


@pytest.fixture
def doctor(zkcoord):
    def examine(url):
        code, out, _ = zkcoord("doctor", "--hosts", url, "--json")
        return code, {one["check"]: f"{one['level']}: {one['text']}" for one in json.loads(out)}

    return examine


@pytest.mark.parametrize(
    ("fields", "found"),
    [
        ({}, []),
        ({"maxmemory_policy": "volatile-lru", "maxmemory": "100"}, [("fault", "eviction")]),
        ({"maxmemory_policy": "allkeys-lru"}, [("warning", "eviction")]),
        ({"maxmemory": "100", "used_memory": "95"}, [("warning", "eviction")]),
        ({"aof_enabled": "0"}, [("warning", "persistence")]),
        ({"role": "slave"}, [("fault", "role")]),
        ({"connected_slaves": "2", "min-replicas-to-write": "0"}, [("warning", "replicas")]),
        ({"connected_slaves": "2", "min-replicas-to-write": "1"}, []),
    ],
)
def test_settings_of_redis(fields, found):
    assert found == [(one.level, one.check) for one in check_settings(GOOD | fields) if one.level != "ok"]


@pytest.mark.system
def test_redis_that_evicts_and_users_with_few_rights(doctor):
    with Redis() as server, server.client() as admin:
        url = f"redis://127.0.0.1:{server.port}"
        for user, rules in {"deaf": "~zkcoord:* +@all -@dangerous", "reader": "~* &* +@all -@write"}.items():
            admin.execute_command("ACL", "SETUSER", user, "on", ">s3cret", *rules.split())
        deaf, reader, stranger = (
            doctor(url.replace("//", f"//{user}:s3cret@")) for user in ("deaf", "reader", "x")
        )
        admin.config_set("maxmemory", "1gb", "maxmemory-policy", "allkeys-lru")
        code, findings = doctor(url)
        assert [] == admin.keys()

    assert (1, "fault") == (code, findings["eviction"][:5])
    assert (0, True) == (
        deaf[0],
        deaf[1]["rights"].startswith("warning: this user may not use publish, subscribe"),
    )
    assert (1, True) == (reader[0], "hset" in reader[1]["rights"].partition("ACL SETUSER reader")[0])
    assert (1, ["access"]) == (stranger[0], [*stranger[1]])
    assert "s3cret" not in str([deaf, reader, stranger])


@pytest.mark.system
def test_postgres_with_a_pooler_and_a_user_with_few_rights(doctor):
    with Postgres() as server, PgBouncer(server) as pooler:
        url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        guest = url.replace("//postgres", "//guest")
        with psycopg.connect(url, autocommit=True) as admin:
            admin.execute("CREATE USER guest")
            without_tables = doctor(guest)
            assert (None,) == admin.execute("SELECT to_regclass('zkcoord_locks')").fetchone()
            RunOnce("/a", client=url).run(id, slot="day")
            admin.execute("GRANT SELECT, INSERT, UPDATE ON zkcoord_locks, zkcoord_records TO guest")
            admin.execute("ALTER TABLE zkcoord_records SET UNLOGGED")
        code, findings = doctor(guest)
        pooled = doctor(url.replace(str(server.port), str(pooler.port)))[1]

    assert (1, True) == (without_tables[0], "CREATE TABLE zkcoord_locks" in without_tables[1]["rights"])
    assert 1 == code
    assert "may not DELETE on zkcoord_locks, DELETE on zkcoord_records." in findings["rights"]
    assert "GRANT" in findings["rights"]
    assert "LOGGED" in findings["persistence"]
    assert ("ok", "no") == (findings["pooler"][:2], pooled["pooler"][:2])


@pytest.mark.system
def test_mariadb_that_does_not_flush(doctor):
    with MariaDb() as server, pymysql.connect(host="127.0.0.1", port=server.port, user="root") as admin:
        url = f"mysql://root@127.0.0.1:{server.port}/shop"
        RunOnce("/a", client=url).run(id, slot="day")
        admin.cursor().execute("SET GLOBAL innodb_flush_log_at_trx_commit = 2")
        code, findings = doctor(url)

    assert (0, "warning", "ok") == (code, findings["persistence"][:7], findings["rights"][:2])
    assert {"server", "pooler", "connections"} <= findings.keys()

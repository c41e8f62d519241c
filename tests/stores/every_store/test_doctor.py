"""`zkcoord doctor` on Redis and databases that are set up badly."""

import json
import os
from types import SimpleNamespace

import psycopg
import pymysql
import pytest

from tests.support.checks.guest import ask, locked_table, new_user, url_of
from tests.support.servers.databases import MariaDb, PgBouncer, Postgres, Redis, Standby
from tests.support.servers.redis_cluster import start_cluster, tell
from tests.support.waiting import wait_until
from zkcoord import close_connections
from zkcoord._stores.redis.health import check_settings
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
        ({"connected_slaves": "2"}, [("note", "replicas")]),  # without CONFIG
    ],
)
def test_settings_of_redis(fields, found):
    assert found == [(one.level, one.check) for one in check_settings(GOOD | fields) if one.level != "ok"]


@pytest.mark.parametrize(
    ("fields", "is_replicated"),
    [
        ({"connected_slaves": "1", "min-replicas-to-write": "1"}, True),
        ({"connected_slaves": "1", "min-replicas-to-write": "0"}, True),
        ({"connected_slaves": "0", "min-replicas-to-write": "1"}, True),  # cut off
        ({"connected_slaves": "0", "min-replicas-to-write": "0"}, False),
        ({"connected_slaves": "1"}, True),  # without CONFIG
        ({"connected_slaves": "0"}, False),
    ],
)
def test_redis_whose_scripts_ignore_min_replicas_gets_a_warning(fields, is_replicated):
    old, fixed = ["6.0.0", "6.0.9", "6.0.16", "6.2.0", "6.2.6"], ["6.0.17", "6.2.7", "6.2.14", "7.0.0"]
    warned = [
        version
        for version in old + fixed
        for one in check_settings(GOOD | fields | {"redis_version": version})
        if (one.level, one.check) == ("warning", "replicas") and "upgrade" in one.text
    ]

    assert (old if is_replicated else []) == warned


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
def test_redis_gets_a_note_for_each_check_that_it_prevents(doctor, started):
    server = started(Redis, "--rename-command", "hkeys", "")
    url = f"redis://app:s3cret@127.0.0.1:{server.port}"
    server.client().execute_command(*"ACL SETUSER app on >s3cret ~* &* +@all -info".split())
    code, findings = doctor(url)
    assert (0, False) == (code, "writes" in findings)
    assert findings["rights"].startswith("note: not checked for hkeys, which")
    assert ("note", True) == (findings["settings"][:4], "+info" in findings["settings"])

    server.client().execute_command(*"ACL SETUSER app resetkeys ~zkcoord:*/".split())
    code, findings = doctor(url)
    assert (0, True) == (code, findings["writes"].startswith("note: not checked"))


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


@pytest.mark.system
@pytest.mark.parametrize("is_cluster", [False, True])
def test_redis_that_refuses_writes_fails_even_without_config_and_info(doctor, started, is_cluster):
    nodes = start_cluster(started) if is_cluster else [started(Redis)]
    for node in nodes:
        node.client().execute_command(*"ACL SETUSER app on >s3cret ~* &* +@all -config -info".split())
    url, admin = f"redis://app:s3cret@127.0.0.1:{nodes[0].port}", nodes[-1].client()
    (nodes[-1].folder / "dump.rdb").mkdir()
    admin.bgsave()
    wait_until(lambda: admin.info()["rdb_last_bgsave_status"] == "err")

    for setting, bad, good, remedy in [
        ("maxmemory", 1, 0, "maxmemory"),
        ("min-replicas-to-write", 1, 0, "start a replica"),
        ("save", "3600 1", "", "free disk space"),
    ]:
        admin.config_set(setting, bad)
        code, findings = doctor(url)
        assert (1, True) == (code, remedy in findings["writes"])
        admin.config_set(setting, good)
        code, findings = doctor(url)
        assert (0, False) == (code, "writes" in findings)
    assert {0} == {node.client().info()["rdb_changes_since_last_save"] for node in nodes}

    if is_cluster:
        admin.config_set("cluster-require-full-coverage", "yes")
        tell(nodes[-1], "DELSLOTS", 16383)
        wait_until(lambda: b"state:fail" in tell(nodes[-1], "INFO"))
    else:
        admin.replicaof("127.0.0.1", started(Redis).port)
    assert ("cluster is down" if is_cluster else "name its master") in doctor(url)[1]["writes"]


@pytest.mark.system
def test_postgres_fails_while_commits_would_wait_for_a_standby(doctor, started):
    server = started(Postgres)
    url = f"postgresql://guest@127.0.0.1:{server.port}/postgres"
    ask(server, "CREATE USER guest", "GRANT CREATE ON SCHEMA public TO guest")
    started(Standby, server)
    assert 0 == doctor(url)[0]

    ask(server, "ALTER SYSTEM SET synchronous_standby_names = 'ANY 2 (*)'", "SELECT pg_reload_conf()")
    wait_until(lambda: [("ANY 2 (*)",)] == ask(server, "SHOW synchronous_standby_names"))
    code, findings = doctor(f"{url}?application_name=later")
    assert (1, True) == (code, "1 of 2 synchronous standbys" in findings["writes"])
    assert 0 == doctor(f"{url}?options=-csynchronous_commit%3Dlocal")[0]

    ask(server, "ALTER SYSTEM SET synchronous_standby_names = '*'", "SELECT pg_reload_conf()")
    wait_until(lambda: [("sync",)] == ask(server, "SELECT sync_state FROM pg_stat_replication"))
    code, findings = doctor(f"{url}?application_name=blind")
    assert (0, "note", True) == (code, findings["writes"][:4], "pg_read_all_stats" in findings["writes"])
    ask(server, "GRANT pg_read_all_stats TO guest")
    assert "writes" not in doctor(f"{url}?application_name=granted")[1]


@pytest.mark.system
def test_mariadb_fails_if_its_table_cannot_be_created(doctor, started):
    server = started(MariaDb)
    url = f"mysql://root@127.0.0.1:{server.port}/shop"
    user = "guest@'127.0.0.1'"
    ask(server, f"CREATE USER {user}", f"GRANT SELECT, INSERT, UPDATE, DELETE ON shop.* TO {user}")
    code, findings = doctor(url.replace("root", "guest"))
    assert (1, True) == (code, "may not CREATE TABLE zkcoord_locks" in findings["rights"])
    assert (0, []) == (doctor(url)[0], ask(server, "SHOW TABLES FROM shop"))

    ask(server, "SET GLOBAL TRANSACTION READ ONLY")
    code, findings = doctor(f"{url}?charset=utf8mb4")
    assert (1, True) == (code, "_read_only" in findings["writes"])


@pytest.mark.parametrize("name", ["locks.db", ""], ids=["file", "directory"])
def test_sqlite_that_is_not_writable_fails(doctor, tmp_path, monkeypatch, name):
    (tmp_path / "locks.db").touch()
    url = f"sqlite:///{tmp_path}/locks.db"
    assert 0 == doctor(url)[0]
    monkeypatch.setattr(
        os, "access", lambda path, _: path != str(tmp_path / name)
    )  # chmod does not stop root
    code, findings = doctor(url)
    assert (1, True) == (code, f"make {tmp_path / name} writable" in findings["writes"])


@pytest.mark.parametrize(
    ("uid", "total", "free", "reserved", "is_full"),
    [
        (0, 10**9, 0, 0, True),
        (0, 10**9, 0, 16 * 2**20, True),
        (0, 10**9, 0, 17 * 2**20, False),
        (0, 10**8, 0, 5 * 10**6, False),
        (1000, 10**9, 4096, 10**8, True),
        (1000, 10**9, 10**6, 0, False),
        (1000, 0, 0, 0, False),
    ],
)
def test_sqlite_on_a_full_disk_fails(doctor, tmp_path, monkeypatch, uid, total, free, reserved, is_full):
    (tmp_path / "locks.db").touch()
    disk = SimpleNamespace(total=total, used=total - free - reserved, free=free)
    monkeypatch.setattr("shutil.disk_usage", lambda _: disk)
    monkeypatch.setattr("os.geteuid", lambda: uid)
    code, findings = doctor(f"sqlite:///{tmp_path}/locks.db")
    assert (is_full, is_full) == (code, "full disk" in findings.get("writes", ""))
    assert (total == 0) == findings.get("writes", "").startswith("note: free space is not checked")


@pytest.mark.timing
@pytest.mark.system
@pytest.mark.parametrize(
    ("kind", "driver", "read_only"),
    [
        (Postgres, "psycopg", "ALTER DATABASE postgres SET default_transaction_read_only = on"),
        (MariaDb, "pymysql", "SET GLOBAL read_only = ON"),
    ],
)
def test_locked_table_is_blamed_only_if_there_is_one(doctor, zkcoord, started, kind, driver, read_only):
    server = started(kind)
    url = url_of(server, driver, new_user(server))
    RunOnce("/a", client=url).run(id, slot="day")
    with locked_table(server):
        assert "is locked" in "".join(zkcoord("doctor", "--hosts", url, "--timeout", "3", "--json")[1:])

    ask(server, read_only)
    close_connections()
    code, findings = doctor(url)
    assert (1, True, False) == (code, "read-only" in findings["role"], "is locked" in str(findings))


@pytest.mark.system
def test_galera_is_advised_to_write_to_one_node(doctor, hosts_of, monkeypatch):
    url, execute = hosts_of("mariadb").replace("mysql:", "mysql+pymysql:"), pymysql.cursors.Cursor.execute
    assert "Galera" not in str(doctor(url))

    def as_galera(cursor, statement, *values):
        return execute(cursor, "SELECT 'wsrep_on', 'ON'" if "wsrep_on" in statement else statement, *values)

    monkeypatch.setattr(pymysql.cursors.Cursor, "execute", as_galera)
    code, findings = doctor(url)
    assert (0, True) == (code, "all writes to one node" in findings["replicas"])


@pytest.mark.system
def test_mysql_that_does_not_count_its_connections_gets_a_note(doctor, hosts_of, monkeypatch):
    execute = pymysql.cursors.Cursor.execute

    def without_the_count(cursor, statement, *values):
        return execute(cursor, statement.replace("Threads_connected", "none"), *values)

    monkeypatch.setattr(pymysql.cursors.Cursor, "execute", without_the_count)
    code, findings = doctor(hosts_of("mariadb").replace("mysql:", "mysql+pymysql:"))
    assert (0, True) == (code, findings["connections"].startswith("note: not checked"))

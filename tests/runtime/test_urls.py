"""URLs of stores as people have them. Nothing connects here."""

import random
import traceback

import pytest

from zkcoord import ConfigError, RedisLock, SqlLock
from zkcoord._runtime.urls import clean, store_of
from zkcoord._stores.leases import unknown_options
from zkcoord._stores.redis.settings import settings_of
from zkcoord._stores.sql.url import engine_of

MARK = "NotARealSecret"


@pytest.mark.parametrize("url", ["redis://:a,b@127.0.0.1:1/2", "postgresql://app:a #b@127.0.0.1:1/shop?a=b"])
def test_what_a_file_of_variables_leaves_changes_nothing(url):
    draw = random.Random(1)
    scheme, _, rest = url.partition(":")
    for _ in range(200):
        quote, before = draw.choice(["", "'", '"']), draw.choice(["", " ", "\ufeff", "\n"])
        after = draw.choice(["", " # live", "\t#it's live", " # ask ops@example.com"])
        after += draw.choice(["", " ", "\r", "\r\n", "\n\n"])
        typed = f"{before}{quote}{draw.choice([scheme, scheme.upper()])}:{rest}{quote}{after}"
        assert (url, store_of(url)) == (clean(typed), store_of(typed))


@pytest.mark.parametrize("end", ["\r", "\n", " ", " # live", " #live", ",", '"'])
def test_what_would_name_another_file_is_refused(end, tmp_path):
    with pytest.raises(ConfigError, match="part of the name"):
        SqlLock("/a", client=f"sqlite:///{tmp_path}/locks.db{end}")


@pytest.mark.parametrize("name", ["my locks.db", "shop #2/locks.db", "a@b:c@d/locks.db"])
def test_unusual_names_of_files_stay(name):
    assert f"/{name}" == engine_of(f"sqlite:////{name}").url.database


@pytest.mark.parametrize(
    ("typed", "usual"),
    [
        ("redis://127.0.0.1:1/0/cache", "redis://127.0.0.1:1"),
        ("valkey://127.0.0.1:1/", "redis://127.0.0.1:1"),
        ("redis://127.0.0.1:1?family=0&decode_responses=True", "redis://127.0.0.1:1"),
        ("redis://127.0.0.1:1?ssl=true", "rediss://127.0.0.1:1"),
        ("valkeys://127.0.0.1:1?ssl_cert_reqs=CERT_NONE", "rediss://127.0.0.1:1?ssl_cert_reqs=none"),
        ("redis+socket:///none.sock?virtual_host=2", "unix:///none.sock?db=2"),
    ],
)
def test_spellings_of_redis(typed, usual):
    assert settings_of(usual).key == settings_of(typed).key


@pytest.mark.parametrize(
    ("make", "url", "cause"),
    [
        (RedisLock, "redis://127.0.0.1:1/1/cache", "number of a database"),
        (RedisLock, "redis://127.0.0.1:1/1,", "comma"),
        (RedisLock, "'redis://127.0.0.1:1", "quote"),
        (RedisLock, "postgres://127.0.0.1:1", "use a SqlLock"),
        (RedisLock, f":{MARK}@127.0.0.1:1", "must begin with redis://"),
        *[(RedisLock, f"redis://:{MARK}{sign}x@127.0.0.1:1", "%2F") for sign in "/#?[\u2100"],
        *[(RedisLock, f"redis://:12{sign}{MARK}@127.0.0.1:1", "%2F") for sign in "/#?"],
        (SqlLock, f"redis://:{MARK}@127.0.0.1:1", "use a RedisLock"),
        (SqlLock, f"postgres://app:{MARK}", "such as postgresql://"),
        (SqlLock, f"postgres:/app:{MARK}@127.0.0.1", "such as postgresql://"),
        (SqlLock, f"postgres://app:a@{MARK}/b@127.0.0.1:1/shop", "%40"),
        (SqlLock, f"postgres://app:{MARK}@127.0.0.1:99999/shop", "5432"),
        (SqlLock, f"sqlite://app@host/shop?password={MARK}", "Invalid SQLite URL"),
        (SqlLock, f"mysql://app:{MARK}@127.0.0.1:1/shop?ssl-mode=on", "ssl-mode must be"),
    ],
)
def test_error_names_the_cause_but_no_password(make, url, cause):
    with pytest.raises(ConfigError, match=cause) as caught:
        make("/a", client=url)
    assert MARK not in "".join(traceback.format_exception(caught.value))


def test_password_may_have_an_at_sign():
    url = engine_of("postgres://app@corp:a@b@127.0.0.1:1/shop").url
    assert ("app@corp", "a@b", "127.0.0.1") == (url.username, url.password, url.host)


def test_url_without_a_driver_gets_one_that_is_installed(monkeypatch):
    monkeypatch.setattr("zkcoord._stores.sql.url.find_spec", {"pymysql", "asyncpg"}.__contains__)
    assert "pymysql" == engine_of("mysql2://127.0.0.1:1/only").driver
    assert "asyncpg" == engine_of("postgres://127.0.0.1:1/only").driver


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize(
    ("hosts", "names", "ports"),
    [
        ("one:1,two:2", "one,two", "1,2"),
        ("one:1,two", "one,two", "1,5432"),
        ("one,two:2", "one,two", "2,2"),
        ("[::1]:1,127.0.0.1:2,[::2]", "::1,127.0.0.1,::2", "1,2,5432"),
    ],
)
def test_several_hosts_as_libpq_takes_them(driver, hosts, names, ports, monkeypatch):
    monkeypatch.delenv("PGPORT", raising=False)
    url = engine_of(f"postgresql+{driver}://app:a,b@c@{hosts}/shop?application_name=a").url
    assert ("app", "a,b@c", "shop") == (url.username, url.password, url.database)
    assert {"host": names, "port": ports, "target_session_attrs": "read-write"}.items() <= url.query.items()


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("mysql://one:1,two:2/shop", "several hosts"),
        ("postgres+asyncpg://127.0.0.1:1/shop?channel_binding=require", "use postgresql.psycopg"),
        (
            "postgres+asyncpg://127.0.0.1:1/shop?sslrootcert=/no/such/file",
            "sslrootcert is not the name of a file",
        ),
    ],
)
def test_url_that_cannot_work_is_refused_for_its_reason(url, cause):
    with pytest.raises(ConfigError, match=cause):
        SqlLock("/a", client=url)


@pytest.mark.parametrize(
    ("make", "url", "option"),
    [
        (RedisLock, "redis://127.0.0.1:1?db=1&max_connections=5&socket_timeout=1&", "key_prefix"),
        (RedisLock, "unix:///none.sock?", "cache_name"),
        (RedisLock, "redis+sentinel://127.0.0.1:1/shop?", "pasword"),
        (SqlLock, "sqlite:////none/locks.db?timeout=5&", "journal"),
        (SqlLock, "postgres+asyncpg://127.0.0.1:1/shop?channel_binding=prefer&", "keepalives_idle"),
    ],
)
def test_option_without_effect_gets_one_warning(make, url, option, caplog):
    unknown_options._warn.cache_clear()
    for _ in range(2):
        make("/a", client=f"{url}{option}={MARK}")
    assert [option] == [
        record.zkcoord_fields["option"] for record in caplog.records if "unknown" in record.message
    ]
    assert ("prefix" in option, False) == ("zkcoord_prefix" in caplog.text, MARK in caplog.text)

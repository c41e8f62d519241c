"""A host has died without closing its ports. On Linux, a listener with a full backlog is just as unresponsive."""

import socket
import sys
from contextlib import ExitStack, closing, suppress
from functools import partial
from importlib.util import find_spec

import django.db
import psycopg
import pytest
import redis
import redis.asyncio
import sqlalchemy
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.plugins.runs import shared_server
from tests.support.servers import django_site  # noqa: F401 - configures Django
from tests.support.servers.databases import Sentinel
from tests.support.servers.zookeeper import free_port
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import ConfigError, ConnectionLostError, RedisLock, SqlLock
from zkcoord._stores.redis.client import RedisConnector
from zkcoord._stores.redis.discovery import with_own_sentinels
from zkcoord._stores.redis.settings import settings_of
from zkcoord._stores.sql import django as sql_django
from zkcoord._stores.sql.client import SqlConnector
from zkcoord._stores.sql.engines import connect_from_engine
from zkcoord._stores.sql.notifications import notifications
from zkcoord._stores.sql.session import SqlSession
from zkcoord._stores.sql.url import engine_of

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems refuse such a connect")

NO_TIMEOUTS = {"socket_timeout": None, "socket_connect_timeout": None}


@pytest.fixture
def dead():
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        yield listener.getsockname()[1]


@pytest.fixture
def postgres(hosts_of):
    return sqlalchemy.make_url(hosts_of("postgres")).port


@pytest.fixture(scope="module")
def sentinel(hosts_of):
    watched = f"sentinel monitor shop 127.0.0.1 {hosts_of('redis').rpartition(':')[2]} 1"
    with ExitStack() as stack:
        with shared_server():
            server = stack.enter_context(Sentinel(watched))
        yield server.port


@pytest.fixture
def in_django(monkeypatch):
    def add(host, port, **options):
        where = {"HOST": host, "PORT": port, "NAME": "postgres", "USER": "postgres", "OPTIONS": options}
        databases, alias = django.db.connections.settings, f"at {port}"
        engine = {"ENGINE": "django.db.backends.postgresql"}
        monkeypatch.setitem(databases, alias, databases["default"] | engine | where)
        return django.db.connections.create_connection(alias)

    return add


# --- PostgreSQL


@pytest.mark.timing
@pytest.mark.parametrize("kind", ["url", "django"])
def test_the_second_host_is_reached(kind, dead, postgres, in_django, path):
    client = f"postgresql://postgres@127.0.0.1:{dead},127.0.0.1:{postgres}/postgres"
    if kind == "django":
        client = in_django("127.0.0.1,127.0.0.1", f"{dead},{postgres}")
    assert SqlLock(path, client=client).acquire(timeout=PATIENCE_S).release()  # the kernel would wait 130 s


@pytest.fixture
def after_a_blip(monkeypatch):
    """Return a port that leads to another one, except that the first tries find a dead host."""

    def install(dead, port, tries):
        ports = iter([dead] * tries)
        connect, resolve = psycopg.connect, socket.getaddrinfo
        monkeypatch.setattr(
            psycopg, "connect", lambda *words, **given: connect(*words, **given | {"port": next(ports, port)})
        )
        monkeypatch.setattr(
            socket,
            "getaddrinfo",
            lambda host, to, *more, **given: resolve(
                host, next(ports, port) if to == dead else to, *more, **given
            ),
        )
        return dead

    return install


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["url", "django"])
def test_a_single_request_outlasts_a_blip(kind, dead, postgres, after_a_blip, in_django, path):
    port = after_a_blip(dead, postgres, tries=1)
    client = (
        f"postgresql://postgres@127.0.0.1:{port}/postgres" if kind == "url" else in_django("127.0.0.1", port)
    )
    assert () == SqlLock(path, client=client).queue(timeout=30)


@pytest.mark.slow
@pytest.mark.parametrize(
    "place",
    [
        "127.0.0.1:{closed}/postgres",
        "127.0.0.1:{dead}/postgres?connect_timeout=2",
        "127.0.0.1:{dead},127.0.0.1:{postgres}/missing",
    ],
)
def test_a_refusal_or_the_users_connect_timeout_is_not_retried(place, dead, postgres, path):
    url = "postgresql://postgres@" + place.format(closed=free_port(), dead=dead, postgres=postgres)
    with pytest.raises((ConnectionLostError, ConfigError)) as caught:
        SqlLock(path, client=url).queue(timeout=20)
    assert isinstance(caught.value.__cause__, psycopg.OperationalError)


@pytest.mark.timing
def test_a_repeated_request_still_names_the_host(dead, path):
    url = f"postgresql://postgres@127.0.0.1:{dead}/postgres"
    with pytest.raises(ConnectionLostError) as caught:
        SqlLock(path, client=url).queue(timeout=5.5)
    assert str(dead) in str(caught.value.__cause__)


def current_limit_ms(connection):
    with socket.socket(
        fileno=socket.dup(getattr(connection, "driver_connection", connection).fileno())
    ) as end:
        return end.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)


def limit_ms(connection):
    with closing(connection):
        return current_limit_ms(connection)


@pytest.mark.parametrize(("options", "when_open"), [({}, 0), ({"tcp_user_timeout": "2000"}, 2000)])
@pytest.mark.parametrize("kind", ["psycopg", "psycopg_async", "psycopg2", "django", "django-pool"])
def test_only_our_limit_ends_with_the_set_up(kind, options, when_open, postgres, in_django, monkeypatch):
    """The pool cannot abort the set-up. Later, the limit would keep a close in a blip from reaching the server."""
    if kind.startswith("django"):
        client = in_django("127.0.0.1", postgres, assume_role="postgres", pool="pool" in kind, **options)
    else:
        pytest.importorskip(kind.removesuffix("_async"))
        url = f"postgresql+{kind}://postgres@127.0.0.1:{postgres}/postgres"
        client = sqlalchemy.make_url(url).set(query=options)
    in_set_up, rows = {}, SqlSession.rows

    def note_limit(session, text):
        in_set_up[session] = current_limit_ms(session.raw)
        return rows(session, text)

    monkeypatch.setattr(SqlSession, "rows", note_limit)
    session = SqlConnector(client).connect()
    assert (2000, when_open) == (in_set_up.pop(session), current_limit_ms(session.raw))
    with closing(notifications(session, "channel")) as calls:  # Nor can it abort a LISTEN.
        next(calls)
    assert (2000, when_open) == (in_set_up[session], limit_ms(session.raw))


PATCH = "import gevent.monkey; gevent.monkey.patch_all()"
WAIT_CALLBACK = "import psycopg2.extras; psycopg2.extensions.set_wait_callback(psycopg2.extras.wait_select)"

LIMITS_UNDER_GEVENT = """
import os, socket, django.conf, django.db
from contextlib import closing
from zkcoord._stores.sql.client import SqlConnector
from zkcoord._stores.sql.notifications import notifications

database = {"HOST": "127.0.0.1", "PORT": os.environ["PORT"], "NAME": "postgres", "USER": "postgres"}
django.conf.settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
for kind in os.environ["KINDS"].split():
    url = f"postgresql+{kind}://postgres@127.0.0.1:{os.environ['PORT']}/postgres"
    with closing(SqlConnector(django.db.connection if kind == "django" else url).connect()) as session:
        with closing(notifications(session, "channel")) as calls:
            next(calls)
        descriptor = getattr(session.raw, "driver_connection", session.raw).fileno()
        with socket.socket(fileno=os.dup(descriptor)) as end:
            print(end.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT))
"""


@pytest.mark.servers("embedded")
@pytest.mark.parametrize(
    ("driver", "start", "expected"),
    [
        ("psycopg", f"{PATCH}; import psycopg", {"psycopg": 0, "django": 0}),
        ("psycopg", f"import psycopg; {PATCH}", {"psycopg": 2000, "django": 2000, "psycopg_async": 0}),
        ("psycopg2", f"{PATCH}; {WAIT_CALLBACK}", {"psycopg2": 0, "django": 0}),
        ("psycopg2", PATCH, {"psycopg2": 2000, "django": 2000}),
    ],
    ids=["psycopg-cooperates", "psycopg-blocks", "psycopg2-cooperates", "psycopg2-blocks"],
)
def test_a_driver_that_blocks_gevent_keeps_the_limit(driver, start, expected, postgres, run_script):
    """Without it, one dead connection would freeze the process for a quarter of an hour."""
    if not (find_spec("gevent") and find_spec(driver)):
        pytest.skip(f"needs gevent and {driver}")
    if driver == "psycopg2":
        start = f"import sys; sys.modules['psycopg'] = None; {start}"  # Django would prefer it
    limits = run_script(start + LIMITS_UNDER_GEVENT, PORT=str(postgres), KINDS=" ".join(expected))
    assert expected == dict(zip(expected, map(int, limits.split()), strict=True))


@pytest.mark.parametrize(
    ("options", "variables", "expected"),
    [
        ({}, {}, 2000),
        ({"tcp_user_timeout": "7000"}, {}, 7000),
        ({"tcp_user_timeout": "0"}, {}, 0),
        ({"connect_timeout": "30"}, {}, 0),
        ({}, {"PGCONNECT_TIMEOUT": "30"}, 0),
        ({"service": "patient"}, {}, 9000),
        ({}, {"PGSERVICE": "patient"}, 9000),
        ({"service": "plain"}, {"PGSERVICE": "patient"}, 2000),
    ],
)
@pytest.mark.parametrize("is_system_wide", [False, True])
def test_the_users_timeouts_win(
    options, variables, expected, is_system_wide, postgres, in_django, tmp_path, monkeypatch
):
    services = tmp_path / "pg_service.conf"
    services.write_text("[plain]\nuser=postgres\n#tcp_user_timeout=1\n\n[patient]\n  tcp_user_timeout=9000\n")
    where = {"PGSYSCONFDIR": tmp_path} if is_system_wide else {"PGSERVICEFILE": services}
    for name, value in (variables | where).items():
        monkeypatch.setenv(name, str(value))
    url = sqlalchemy.make_url(f"postgresql://postgres@127.0.0.1:{postgres}/postgres").set(query=options)
    assert expected == limit_ms(connect_from_engine(engine_of(url)))
    assert expected == limit_ms(sql_django.connect(in_django("127.0.0.1", postgres, **options).alias))


def test_an_engine_keeps_its_settings(postgres):
    engine = create_engine(f"postgresql+psycopg://postgres@127.0.0.1:{postgres}/postgres")
    assert 0 == limit_ms(connect_from_engine(engine))


def test_an_old_libpq_gets_no_option_that_it_rejects(hosts_of, monkeypatch):
    monkeypatch.setattr(psycopg.pq, "version", lambda: 110022)
    assert 0 == limit_ms(connect_from_engine(engine_of(hosts_of("postgres"))))


# --- Sentinel


def behind(ports, module=redis, **options):
    if module is None:
        query = "&".join(f"sentinel_{name}={value}" for name, value in options.items() if value)
        return f"redis+sentinel://{','.join(f'127.0.0.1:{port}' for port in ports)}/shop?{query}"
    return module.Sentinel([("127.0.0.1", port) for port in ports], **options).master_for("shop")


def asked_by(client):
    return with_own_sentinels(settings_of(client).options["connection_pool"]).sentinel_manager


each_client = pytest.mark.parametrize(
    "module", [None, redis, redis.asyncio], ids=["url", "threads", "asyncio"]
)


@pytest.mark.timing
@each_client
def test_the_second_sentinel_is_reached_and_remembered(module, dead, sentinel, path):
    client = behind([dead, sentinel], module, **NO_TIMEOUTS)
    key = settings_of(client).key
    others = [in_thread(asked_by(client).discover_master, "shop") for _ in range(2)]
    assert RedisLock(path, client=client).acquire(timeout=PATIENCE_S).release()
    assert all(other.result(PATIENCE_S) for other in others)
    order = [one.connection_pool.connection_kwargs["port"] for one in asked_by(client).sentinels]
    assert ([sentinel, dead], key) == (order, settings_of(client).key)


@each_client
@pytest.mark.parametrize(
    ("options", "connect_s"),
    [({}, 1), (NO_TIMEOUTS, 1), ({"socket_connect_timeout": 5}, 5), ({"socket_timeout": 3}, 3)],
)
def test_the_timeouts_for_sentinels_win(module, options, connect_s):
    used = asked_by(behind([1], module, **options)).sentinels[0].connection_pool.connection_kwargs
    usual_s = redis.Redis().connection_pool.connection_kwargs["socket_timeout"]
    answer_s = options.get("socket_timeout", usual_s) if module else options.get("socket_timeout") or 1
    assert (connect_s, answer_s) == (used["socket_connect_timeout"], used["socket_timeout"])


def test_a_changed_password_of_a_sentinel_is_used():
    client = behind([1])
    for password in ("old", "new"):
        client.connection_pool.sentinel_manager.sentinels[0].get_connection_kwargs()["password"] = password
        assert password == asked_by(client).sentinels[0].get_connection_kwargs()["password"]


def test_the_kernel_watches_a_sentinel_that_may_take_any_time(sentinel):
    with asked_by(behind([sentinel], **NO_TIMEOUTS)).sentinels[0].client() as asked:
        end = asked.connection._sock
        assert end.gettimeout() is None
        assert end.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert 2000 == end.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)


@pytest.mark.slow
def test_a_search_for_the_master_outlasts_a_blip(dead, sentinel, after_a_blip, path):
    client = behind([after_a_blip(dead, sentinel, tries=2)], **NO_TIMEOUTS)
    assert () == RedisLock(path, client=client).queue(timeout=30)


@pytest.mark.parametrize("module", [redis, redis.asyncio])
def test_a_lock_follows_a_change_of_the_sentinels(module, sentinel, path):
    theirs = module.Sentinel([("127.0.0.1", free_port())])
    lock = RedisLock(path, client=theirs.master_for("shop"))
    with pytest.raises(ConnectionLostError):
        lock.queue()
    theirs.sentinels = module.Sentinel([("127.0.0.1", sentinel)]).sentinels
    assert () == lock.queue()


@pytest.mark.parametrize("is_subclass", [True, False])
def test_a_sentinel_that_finds_its_master_in_another_way_is_used(is_subclass, hosts_of, path):
    port = int(hosts_of("redis").rpartition(":")[2])

    def find(*_):
        return "127.0.0.1", port

    theirs = (type("Own", (redis.Sentinel,), {"discover_master": find}) if is_subclass else redis.Sentinel)(
        []
    )
    if not is_subclass:
        theirs.discover_master = find
    assert RedisLock(path, client=theirs.master_for(path)).acquire(timeout=PATIENCE_S).release()


# --- the warning


def advice_for(client):
    store = SqlConnector(client)
    with suppress(Exception):  # nobody listens
        store.connect()
    return store.connect_timeout_hint()


@pytest.mark.parametrize(
    ("scheme", "make", "expected"),
    [
        ("postgresql+psycopg", str, ""),
        ("postgresql+psycopg", create_engine, "connect_timeout=2"),
        ("postgresql+psycopg", create_async_engine, "connect_timeout=2"),
        ("postgresql+psycopg", lambda url: f"{url}?keepalives=0", "connect_timeout=2"),
        ("postgresql+psycopg", lambda url: create_engine(f"{url}?connect_timeout=60"), ""),
        ("postgresql+psycopg", lambda url: create_engine(f"{url}?connect_timeout=0"), "connect_timeout=2"),
        ("postgresql+psycopg", partial(create_engine, connect_args={"connect_timeout": 60}), ""),
        ("postgresql+asyncpg", str, "?timeout=2"),
        ("postgresql+asyncpg", lambda url: f"{url}?connect_timeout=60", ""),
        ("postgresql+asyncpg", create_async_engine, "{'timeout': 2}"),
        ("postgresql+asyncpg", partial(create_async_engine, connect_args={"timeout": 60}), ""),
        ("mysql+pymysql", create_engine, ""),
        ("postgresql", lambda url: lambda: psycopg.connect(url), "connect_timeout=2"),
        ("postgresql", lambda url: lambda: psycopg.connect(url, connect_timeout=60), ""),
        ("postgresql", lambda url: partial(psycopg.connect, url, connect_timeout=60), ""),
        ("postgresql", lambda url: partial(psycopg.connect, f"{url}?connect_timeout=60"), ""),
    ],
)
def test_the_advice_fits_the_driver_and_its_settings(scheme, make, expected):
    advice = advice_for(make(f"{scheme}://app@127.0.0.1:{free_port()}/shop"))
    assert expected in advice if expected else not advice


def test_the_environment_and_djangos_options_count(in_django, monkeypatch):
    assert "connect_timeout" in advice_for(in_django("127.0.0.1", free_port(), keepalives=0))
    assert not advice_for(in_django("127.0.0.1", free_port(), connect_timeout=60))
    monkeypatch.setenv("PGCONNECT_TIMEOUT", "60")
    assert not advice_for(create_engine(f"postgresql+psycopg://app@127.0.0.1:{free_port()}/shop"))


def test_only_sentinels_that_are_used_unchanged_need_advice():
    def advice(kind, **options):
        return RedisConnector(kind([("127.0.0.1", 1)], **options).master_for("shop")).connect_timeout_hint()

    own = type("Own", (redis.Sentinel,), {})
    assert "socket_connect_timeout" in advice(own, **NO_TIMEOUTS)
    assert not advice(own, socket_timeout=60)
    assert not advice(redis.Sentinel, **NO_TIMEOUTS)

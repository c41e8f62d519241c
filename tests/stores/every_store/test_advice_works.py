"""Each test makes a mistake, follows the advice in the error or warning, and sees that it works."""

import ast
import asyncio
import math
import re
import shlex
from contextlib import ExitStack
from datetime import timedelta

import click
import pytest
from kazoo.client import KazooClient
from kazoo.security import CREATOR_ALL_ACL, make_digest_acl

import zkcoord as z
from tests.support.waiting import PATIENCE_S
from zkcoord._runtime import settings
from zkcoord._stores.drivers import driver_for
from zkcoord.errors import explain
from zkcoord.recipes import Counter, LeaderElection, NumberLimitError, RateLimit, RunOnce, WorkQueue, once

pytestmark = pytest.mark.slow


def advice(mistake, kind=z.ConfigError):
    with pytest.raises(kind) as caught:
        mistake()
    return explain(caught.value)


@pytest.fixture
def protected(hosts_of, use, path):
    """Hosts on which only user:password may use `path`."""
    with z.Coordinator(use(hosts_of("zookeeper"))) as admin:
        admin.connect(PATIENCE_S)
        admin.client.ensure_path(path)
        admin.client.set_acls(path, [make_digest_acl("user", "password", all=True)])
    return admin.hosts


@pytest.mark.parametrize("taker", ["Coordinator", "configure", "KazooClient"])
@pytest.mark.parametrize(
    "call",
    [
        lambda path, client: z.ZkLock(path, client=client).acquire().release(),
        lambda path, client: z.ZkLock(path, client=client).queue(),
        lambda path, client: Counter(path, client=client).get(),
    ],
    ids=["acquire", "queue", "recipe"],
)
def test_credentials_go_where_the_error_says(protected, path, call, taker):
    with ExitStack() as stack:
        text = advice(lambda: call(path, stack.enter_context(z.Coordinator(protected))))
        options = {
            re.search(rf"(\w+)=[^=]*{taker}", text)[1]: ast.literal_eval(re.search(r"\[.*?\]", text)[0])
        }
        options["default_acl" if taker == "KazooClient" else "acl"] = CREATOR_ALL_ACL
        client = getattr(z, taker, KazooClient)(protected, **options)
        if client is not None:
            stack.callback(client.close)
        if taker == "KazooClient":
            client.start()
            stack.callback(client.stop)

        call(path, client)


def test_a_command_is_told_its_option_for_credentials(protected, path, zkcoord):
    option = zkcoord("holders", path)[2].rpartition("give ")[2]

    assert 0 == zkcoord("holders", path, *option.lower().split())[0]


@pytest.mark.parametrize(("decorator", "options"), [(z.locked, {}), (once, {"slot": "1d"})])
def test_a_function_replaces_a_template(hosts_of, use, path, decorator, options):
    use(hosts_of("memory"))
    calls = []

    def ship(order):
        calls.append(order)

    assert "in place of the template: lambda" in advice(lambda: decorator("/{order.real}", **options)(ship))
    decorator(lambda order: f"{path}/{order.real}", **options)(ship)(1)
    assert [1] == calls


@pytest.mark.parametrize("name", [name for name in z.__all__ if name.endswith("ReadWriteLock")])
def test_a_pair_points_at_its_sides(name):
    pair = getattr(z, name)("/a")
    for habit, method in (("release", "acquire"), ("contenders", "queue")):
        text = advice(lambda habit=habit: getattr(pair, habit), AttributeError)

        assert f"{method}()" in text
        assert [True, True] == [
            hasattr(getattr(pair, side), method) for side in re.findall(r" \.(\w+)", text)
        ]


@pytest.mark.parametrize("wrong", [-1, math.inf])
def test_none_is_advised_only_where_it_works(hosts_of, use, path, wrong):
    use(hosts_of("zookeeper"))
    for call in (
        lambda value: z.ZkLock(path).acquire(timeout=value).release(),
        lambda value: z.ZkLock(path, max_hold=value),
        lambda value: Counter(f"{path}-count").get(timeout=value),
    ):
        assert "use None" in advice(lambda call=call: call(wrong))
        call(None)

    assert "None" not in advice(lambda: z.ZkLock(path).queue(timeout=wrong))
    assert "None" not in advice(lambda: z.RedisLock(path, lease=wrong))
    assert "None" not in advice(lambda: z.Coordinator(session_timeout=wrong))


def test_an_advised_command_reaches_the_programs_store(hosts_of, use, path, zkcoord, monkeypatch):
    def follow(text):
        command, variable = re.search(r"`zkcoord ([^`]+)`.* store in (\w+)", text).groups()
        with monkeypatch.context() as shell:
            shell.setenv(variable, url)
            return zkcoord(*shlex.split(command))[1]

    use(hosts_of("zookeeper"))
    url = hosts_of("sqlite")
    with z.SqlLock(f"{path}-lock", client=url, owner="other") as grant:
        busy = advice(lambda: z.SqlLock(grant.path, client=url).acquire(timeout=0), z.AcquireTimeoutError)
        assert str(grant.token) in follow(busy)

    RunOnce(path, client=url).run(id, slot="1d")
    follow(advice(lambda: RunOnce(path, client=url).run(id, slot="1h")))
    RunOnce(path, client=url).run(id, slot="1h")


@pytest.mark.parametrize("source", ["variable", "configure", "client"])
def test_a_zklock_on_a_url_is_told_at_once_to_write_lock(hosts_of, use, path, source):
    url = hosts_of("sqlite")
    client = url if source == "client" else None
    if source == "variable":
        use(url)
    elif source == "configure":
        z.configure(url)

    beginning = " ".join(advice(lambda: z.ZkLock(path, client=client).acquire()).split()[:30])

    name = re.search(r"write (\w+) in place of ZkLock", beginning)[1]
    assert getattr(z, name)(path, client=client).acquire(timeout=PATIENCE_S).release()


def test_only_a_zklock_begins_its_error_with_the_class_to_write(hosts_of, use, path):
    use(hosts_of("sqlite"))

    assert advice(z.ZkLock(path).acquire).startswith("write Lock in place of ZkLock")
    assert advice(lambda: asyncio.run(z.AsyncZkLock(path).acquire())).startswith(
        "write AsyncLock in place of AsyncZkLock"
    )
    assert advice(WorkQueue(path).claim).startswith("ZKCOORD_HOSTS is a URL")


def test_a_zklock_is_told_to_remove_a_scheme_that_no_store_has(use, path):
    use("zk://127.0.0.1:1")

    assert advice(z.ZkLock(path).acquire).endswith("without a scheme")


def test_a_click_option_is_told_that_its_default_belongs_in_the_def(hosts_of, use, path):
    def second_start(function):
        job = once(f"{path}/{function.__name__}", slot="month")(function)
        command = click.command()(click.option("--workers", default=4)(job))
        command([], standalone_mode=False)
        command(["--workers", "8"], standalone_mode=False)

    def as_written(workers):
        runs.append(workers)

    def as_advised(workers=4):
        runs.append(workers)

    use(hosts_of("sqlite"))
    runs = []

    assert "a default in the function's `def`" in advice(lambda: second_start(as_written))
    second_start(as_advised)
    assert [4, 4] == runs


@pytest.mark.parametrize("number", [10**5000, -(10**5000)], ids=["positive", "negative"])
@pytest.mark.parametrize(
    ("mistake", "kind"),
    [
        (lambda path, number: RateLimit(path, number, per=1), z.ConfigError),
        (lambda path, number: RateLimit(path, 5, per=1).acquire(weight=number), z.ConfigError),
        (lambda path, number: z.Semaphore(path, permits=number), z.ConfigError),
        (lambda path, number: Counter(path).add(number), NumberLimitError),
    ],
    ids=["count", "weight", "permits", "counter"],
)
def test_a_number_that_is_too_long_to_print_gets_the_usual_error(hosts_of, use, path, mistake, kind, number):
    use(hosts_of("zookeeper"))

    assert "number of over 80 digits" in advice(lambda: mistake(path, number), kind)


@pytest.mark.parametrize(
    ("acl", "ending"),
    [
        ("digest:app:s3cret", "not str"),
        (CREATOR_ALL_ACL[0], "not a single ACL"),
        ([*CREATOR_ALL_ACL, "digest:app:s3cret"], "not a list that contains str"),
        ([CREATOR_ALL_ACL[0]._replace(perms="all")], "perms, scheme or id is invalid"),
    ],
)
def test_a_wrong_acl_is_told_what_it_is(hosts_of, acl, ending):
    assert advice(lambda: z.Coordinator(hosts_of("zookeeper"), acl=acl)).endswith(ending)


def test_sqlite_asks_for_its_directory(tmp_path):
    lock = z.SqlLock("/a", client=f"sqlite:///{tmp_path}/new/locks.db", timeout=PATIENCE_S)

    assert "Create its directory" in advice(lock.acquire)
    (tmp_path / "new").mkdir()
    lock.acquire().release()


@pytest.mark.parametrize("scheme", ["etcd", "zk", "mssql"])
def test_an_unknown_scheme_is_told_the_known_ones(hosts_of, use, zkcoord, scheme):
    def stores_in(text):
        assert not re.search("secret|needs ZooKeeper", text)
        return {driver_for(start).name for start in re.findall(r"[\w+]+://", text)}

    url = use(f"{scheme}://me:secret@{hosts_of('zookeeper')}")
    for mistake in (
        lambda: z.configure(url),
        z.configure_from_env,
        lambda: z.locked("/a", client=url)(lambda: 1),
        z.locked("/a")(lambda: 1),
        lambda: RunOnce("/a", client=url),
        lambda: LeaderElection("/a", client=url),
    ):
        assert {"redis", "sql"} == stores_in(advice(mistake))
    assert {"sql"} == stores_in(advice(lambda: z.SqlLock("/a", client=url)))
    assert {"redis"} == stores_in(advice(lambda: z.RedisLock("/a", client=url)))
    for command in ("locks", "tree", "doctor"):
        code, _, err = zkcoord(command)
        assert (64, {"redis", "sql"}, False) == (code, stores_in(err), "Coordinator" in err)


@pytest.fixture
def hints(caplog, monkeypatch):
    """``hints()`` gives the warnings about settings so far."""
    monkeypatch.setattr(settings, "_logged_warnings", set())
    return lambda: [one.zkcoord_fields["hint"] for one in caplog.records if one.name == "zkcoord.settings"]


@pytest.mark.parametrize(
    "take",
    [
        lambda value: z.RedisLock("/a", lease=value),
        lambda value: z.AsyncSqlLock("/a", lease=value),
        lambda value: z.SqlSemaphore("/a", permits=2, lease=value),
        lambda value: z.AsyncRedisReadWriteLock("/a", lease=value),
        lambda value: z.locked("/a", lock=z.RedisLock, lease=value)(lambda: 1),
        lambda value: z.Coordinator(session_timeout=value).close(),
    ],
)
def test_milliseconds_get_one_warning(hosts_of, use, hints, take):
    use(hosts_of("zookeeper"))
    for meant in (30, timedelta(seconds=30000), 600, 3600, 86400):
        take(meant)
    assert [] == hints()

    take(30000)
    take(30000.0)
    (hint,) = hints()
    assert re.search(r"milliseconds, write 30\..* timedelta\(seconds=30000\).* 30000s", hint)


@pytest.mark.parametrize("store", ["sqlite", "zookeeper"])
@pytest.mark.parametrize("has_unit", [False, True])
@pytest.mark.parametrize("way", ["configure", "variable", "option"])
def test_a_session_timeout_keeps_its_unit_on_the_way_to_the_lock(
    hosts_of, use, hints, path, zkcoord, monkeypatch, store, has_unit, way
):
    use(hosts_of(store))
    text = "5h" if has_unit else "18000"
    if way == "configure":
        z.configure(session_timeout=timedelta(hours=5) if has_unit else 18000)
    elif way == "variable":
        monkeypatch.setenv("ZKCOORD_SESSION_TIMEOUT", text)
        z.configure_from_env()
    else:
        code, _, err = zkcoord("resize", path + "-permits", "2", "--session-timeout", text)
        assert (0, not has_unit) == (code, "milliseconds" in err), err
    z.locked(path)(lambda: 1)()

    assert (0 if has_unit else 1) == len(hints())

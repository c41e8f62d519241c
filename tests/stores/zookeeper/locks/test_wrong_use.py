"""Wrong use gives a typed error that names the argument; names from data give the lock asked for, or an error."""

import copy
import errno
import gc
import os
import pickle
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl

from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    NotHeldError,
    SqlLock,
    ZkLock,
    quote,
    unquote,
)
from zkcoord.coordinator import redirected

NAN, INF = float("nan"), float("inf")

both_fronts = pytest.mark.fronts("threads", "asyncio")


# --- paths


@both_fronts
@pytest.mark.parametrize(
    "wrong",
    [
        "",
        "/",
        "//",
        "{root}/.",
        "{root}/..",
        "{root}/../x",
        "./x",
        "{root}/a\x00b",
        "{root}/a\nb",
        "{root}/\x7f",
        "{root}/\U0001f512",
        "{root}/\ud800",
        "{root}/\ufff0",
        "{root}/" + "x" * 65_536,
        b"{root}/bytes",
        None,
        7,
        True,
        ["{root}/list"],
    ],
    ids=lambda value: repr(value)[:24],
)
def test_wrong_path_is_named(coordinator: Coordinator, zk: KazooClient, root: str, wrong: Any) -> None:
    path = wrong.replace("{root}", root) if isinstance(wrong, str) else wrong

    with pytest.raises(ConfigError, match="path") as caught:
        ZkLock(path, client=coordinator)

    assert isinstance(caught.value, ValueError)
    assert len(str(caught.value)) < 400
    assert zk.exists(root) is None


# --- arguments


@both_fronts
@pytest.mark.parametrize(
    ("argument", "wrong"),
    [
        *[("timeout", wrong) for wrong in (-1, -0.001, NAN, INF, -INF, "5", True, b"5", [])],
        ("owner", ""),
        ("owner", b"job"),
        ("owner", 17),
        ("owner", "x" * 1001),
        ("label", ""),
        ("label", b"label"),
        ("label", "x" * 1001),
        ("dialect", "curater"),
        ("dialect", ""),
        ("dialect", None),
        ("dialect", ["curator"]),
        ("client", "127.0.0.1:2181"),
        ("client", 7),
        ("client", KazooClient),
        ("acl", "world"),
        ("acl", []),
        ("acl", 7),
        ("acl", [("world", "anyone")]),
        ("reentrant", "no"),
        ("reentrant", None),
    ],
    ids=lambda value: repr(value)[:24],
)
def test_wrong_argument_of_a_lock_is_named(
    coordinator: Coordinator, zk: KazooClient, root: str, argument: str, wrong: Any
) -> None:
    arguments: dict[str, Any] = {"client": coordinator, argument: wrong}
    with pytest.raises(ConfigError, match=argument):
        ZkLock(f"{root}/lock", **arguments)
    assert zk.exists(root) is None


@both_fronts
@pytest.mark.parametrize("wrong", [-1, NAN, INF, "5", True])
@pytest.mark.parametrize("method", ["acquire", "try_acquire", "queue"])
def test_wrong_timeout_of_a_call_is_named(
    coordinator: Coordinator, zk: KazooClient, root: str, method: str, wrong: Any
) -> None:
    lock = ZkLock(f"{root}/lock", client=coordinator)
    with pytest.raises(ConfigError, match="timeout"):
        getattr(lock, method)(timeout=wrong)
    assert zk.exists(root) is None


@both_fronts
@pytest.mark.parametrize("wrong", [0, None])
def test_queue_needs_time_to_look(coordinator: Coordinator, root: str, wrong: Any) -> None:
    with pytest.raises(ConfigError, match="timeout"):
        ZkLock(f"{root}/lock", client=coordinator).queue(timeout=wrong)


@both_fronts
@pytest.mark.parametrize(
    ("call", "argument"),
    [
        (lambda grant: grant.check(min_remaining=-1), "min_remaining"),
        (lambda grant: grant.check(min_remaining=NAN), "min_remaining"),
        (lambda grant: grant.verify(timeout=-1), "timeout"),
        (lambda grant: grant.lost.wait(timeout="1"), "timeout"),
        (lambda grant: grant.transaction(timeout=NAN), "timeout"),
        (lambda grant: grant.transaction().set_data("/a", "text"), "value"),
        (lambda grant: grant.transaction().create("/a", None), "value"),
        (lambda grant: grant.transaction().create("/a/../b"), "path"),
        (lambda grant: grant.transaction().delete(b"/a"), "path"),
        (lambda grant: grant.transaction().delete("/a", version="1"), "version"),
        (lambda grant: grant.transaction().check("/a", None), "version"),
        (lambda grant: grant.on_lost("not callable"), "callback"),
    ],
)
def test_wrong_argument_of_a_grant_is_named_and_does_no_harm(
    coordinator: Coordinator, path: str, call: Callable[[Any], object], argument: str
) -> None:
    with ZkLock(path, client=coordinator) as grant:
        with pytest.raises(ConfigError, match=argument):
            call(grant)
        grant.verify()


@pytest.mark.parametrize(
    ("argument", "wrong"),
    [
        *[
            ("hosts", wrong)
            for wrong in (
                "",
                "  ",
                7,
                b"zk1:2181",
                "zk1:70000",
                "zk1:0",
                "zk1:port",
                ":2181",
                "a:1/app,b:1/app",
            )
        ],
        *[("session_timeout", wrong) for wrong in (0, -1, NAN, INF, "10", True)],
        *[("release_timeout", wrong) for wrong in (-1, NAN, INF, "2", None)],
        *[("tick_time", wrong) for wrong in (0, -1, NAN, "2")],
        *[("negotiated_timeout", wrong) for wrong in (0, -1, NAN, "2")],
        ("kazoo", "127.0.0.1:2181"),
        ("acl", "world"),
        ("acl", []),
        ("acl", [make_acl("world", "anyone")._replace(perms=2**40)]),
        ("tls", ssl.create_default_context()),
        ("auth", "digest"),
        ("auth", [("digest",)]),
        ("auth", [("digest", 7)]),
        ("auth", [("digest", "app:\udce9")]),  # from an environment in Latin-1
    ],
    ids=lambda value: repr(value)[:24],
)
def test_wrong_argument_of_a_coordinator_is_named(argument: str, wrong: Any) -> None:
    with pytest.raises(ConfigError, match=argument):
        Coordinator(**{argument: wrong})


def test_options_of_a_connection_are_refused_for_a_borrowed_client(zk: KazooClient, hosts: str) -> None:
    with pytest.raises(ConfigError, match="either hosts or kazoo"):
        Coordinator(hosts, kazoo=zk)
    with pytest.raises(ConfigError, match="tls has no effect"):
        Coordinator(kazoo=zk, tls=True)


@both_fronts
@pytest.mark.parametrize("wrong", [-1, NAN, INF, "5", None])
def test_wrong_timeout_of_close_closes_nothing(coordinator: Coordinator, path: str, wrong: Any) -> None:
    with pytest.raises(ConfigError, match="timeout"):
        coordinator.close(timeout=wrong)
    ZkLock(path, client=coordinator).acquire().release()


@both_fronts
def test_closed_coordinator_is_refused(coordinator: Coordinator, path: str) -> None:
    lock = ZkLock(path, client=coordinator)
    coordinator.close()
    for attempt in (lock.acquire, lock.try_acquire, lock.queue):
        with pytest.raises(AcquireCancelledError, match="closed: make a new Coordinator"):
            attempt()


@pytest.mark.parametrize("take", [copy.copy, copy.deepcopy, pickle.dumps])
def test_copied_coordinator_is_refused(
    coordinator: Coordinator, path: str, take: Callable[[object], object]
) -> None:
    """The end of a copy would end the session of the original, with all locks in it."""
    with ZkLock(path, client=coordinator) as grant:
        with pytest.raises(TypeError, match="Coordinator cannot be pickled or copied"):
            take(coordinator)
        gc.collect()
        grant.verify()


@pytest.mark.servers("embedded")
@pytest.mark.parametrize("take", [copy.copy, copy.deepcopy, lambda lock: pickle.loads(pickle.dumps(lock))])
@pytest.mark.parametrize("kind", ["plain", "lingers", "sql"])
def test_copy_of_a_lock_that_is_in_use_is_free(
    hosts: str, path: str, tmp_path: Path, take: Callable[[Any], Any], kind: str
) -> None:
    """Such as one that a worker process gets: it describes the lock, and knows nothing of who holds it here."""
    with redirected(hosts):
        lock: Any = ZkLock(path, linger=5.0 if kind == "lingers" else None)
        if kind == "sql":
            lock = SqlLock(path, client=f"sqlite:///{tmp_path}/locks.db")
        with lock:
            copied = take(lock)
        assert (type(lock), path) == (type(copied), copied.path)
        with pytest.raises(NotHeldError, match=r"no `with` of this lock is open"):
            copied.__exit__(None, None, None)
        with copied as grant:
            grant.check()


@pytest.mark.servers("embedded")
def test_grant_of_another_process_can_be_shown(
    coordinator: Coordinator, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Debuggers and error reports of a forked child show it."""
    with ZkLock(path, client=coordinator) as grant, monkeypatch.context() as patched:
        patched.setattr(grant, "_pid", 17)
        assert f"<ZkGrant {path} token={grant.token} of process 17>" == repr(grant)


@pytest.mark.servers("embedded")
def test_close_takes_any_number_of_seconds(hosts: str) -> None:
    coordinator = Coordinator(hosts)
    client = coordinator.connect(PATIENCE_S)
    coordinator.close(timeout=1e300)
    assert not client.connected


@pytest.mark.servers("embedded")
def test_process_with_too_many_open_files_is_told(
    coordinator: Coordinator, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = ZkLock(path, client=coordinator)

    def refuse(*_: object) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patched:
        patched.setattr("select.epoll", refuse)
        with pytest.raises(ConnectionLostError, match="Too many open files"):
            lock.acquire()
    with lock as grant:
        grant.check()


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_loss_is_a_truth_value(coordinator: Coordinator, path: str) -> None:
    """``while not grant.lost:`` is what people write."""
    grant = ZkLock(path, client=coordinator, max_hold=ANSWER_S).acquire()
    assert not grant.lost
    assert grant.lost.wait(PATIENCE_S)
    assert grant.lost


def test_nothing_that_is_open_is_inherited_by_a_program_that_this_one_becomes(
    coordinator: Coordinator,
) -> None:
    coordinator.connect(PATIENCE_S)
    session: Any = coordinator.session()
    opened = [
        session._epoll.fileno(),
        session._wakeup.fileno(),
        coordinator.client._connection._socket.fileno(),
    ]
    assert not any(map(os.get_inheritable, opened))


def test_server_that_answers_others_is_not_called_silent(coordinator: Coordinator) -> None:
    """A busy process may not get its answer in a short time; its hosts are all right."""
    coordinator.connect(PATIENCE_S)
    wait_until(lambda: "the ZooKeeper server answers" in str(coordinator.error_for()))


def test_configure_names_what_it_does_not_know(run_script: Callable[[str], str]) -> None:
    printed = run_script("""
import zkcoord

for options in ({"hots": "zk1:2181"}, {"hosts": "zk1:port"}):
    try:
        zkcoord.configure(**options)
    except zkcoord.ConfigError as error:
        print(str(error)[:36])
""")
    assert ["configure() does not know hots", "server 1 in hosts is not a host with"] == printed.splitlines()


# --- names from users' data

NAMES = [
    "plain",
    "with spaces  and\ttabs",
    "a/b//c/",
    "/",
    ".",
    "..",
    "../../etc/passwd",
    "...",
    "",
    "%",
    "%2F",
    "100%",
    "a%2Fb",
    "größe",
    "gro\u0308ße",
    "漢字",
    "\U0001f512 emoji \U0001f469\u200d\U0001f4bb",
    "\x00\x01\x1f\x7f\x80\x9f",
    "line\nbreak\r\n",
    "\ud800 lone",
    "\ufeff\ufff0\uffff\ue000",
    "'; DROP TABLE locks; --",
    "_c_00000000-0000-4000-8000-000000000000-lock-0000000000",
    "zookeeper",
    "x" * 3_000,
    "\U0001f512/" * 1_500,
]


@both_fronts
@pytest.mark.parametrize("name", NAMES, ids=lambda name: ascii(name)[1:25])
def test_quoted_name_is_the_lock_that_was_asked_for(
    coordinator: Coordinator, zk: KazooClient, root: str, name: str
) -> None:
    lock = ZkLock(f"{root}/{quote(name)}", client=coordinator)

    with lock as grant:
        (made,) = zk.get_children(root)
        assert name == unquote(made)
        assert [grant.name] == zk.get_children(f"{root}/{made}")
        assert (grant.name,) == tuple(member.name for member in lock.queue())
        assert in_thread(lock.try_acquire).result(PATIENCE_S) is None


@both_fronts
def test_different_names_are_different_locks(coordinator: Coordinator, zk: KazooClient, root: str) -> None:
    grants = [ZkLock(f"{root}/{quote(name)}", client=coordinator).acquire() for name in NAMES]

    assert len(NAMES) == len({grant.token for grant in grants})
    assert sorted(NAMES) == sorted(unquote(made) for made in zk.get_children(root))
    for grant in grants:
        grant.release()


@both_fronts
@pytest.mark.parametrize("name", NAMES, ids=lambda name: ascii(name)[1:25])
def test_unquoted_name_is_the_lock_that_was_asked_for_or_an_error(
    coordinator: Coordinator, zk: KazooClient, root: str, name: str
) -> None:
    zk.create(root)
    path = f"{root}/{name}"
    try:
        lock = ZkLock(path, client=coordinator)
    except ConfigError as error:
        refusal = str(error)
    else:
        refusal = ""
    if refusal:
        assert "quote()" in refusal
        assert [] == zk.get_children(root)
        return
    with lock as grant:
        segments = [segment for segment in path.split("/") if segment]
        assert [grant.name] == zk.get_children("/" + "/".join(segments))


@both_fronts
def test_relative_spelling_is_the_same_lock(make_coordinator: MakeCoordinator, root: str) -> None:
    coordinator = make_coordinator()
    spellings = [f"{root}/a/b", f"{root[1:]}/a/b", f"{root}//a///b/"]
    grants = [ZkLock(spelling, client=coordinator).acquire() for spelling in spellings]
    assert 1 == len({grant.token for grant in grants})
    for grant in grants:
        grant.release()


def test_client_that_cannot_be_used_leaves_no_borrower_behind(zk: KazooClient) -> None:
    with pytest.raises(ConfigError, match="str"):
        Coordinator.of("127.0.0.1:2181")
    assert [] == list(zk.state_listeners)

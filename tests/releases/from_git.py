"""
The long run ``python -m tests.tools.full releases``: the last release, installed from git, beside an install of today's
code.

It needs the history of the repository and a package index.
"""

import os
import subprocess
import sysconfig
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.releases.running import REPOSITORY, Host, check_out, install, install_release
from tests.releases.samples import LAST, load
from tests.support.checks.guest import ask
from tests.support.servers.databases import MariaDb, NoServerError, Postgres, Redis, Sentinel
from tests.support.servers.redis_cluster import start_cluster
from tests.support.subprocesses import doc_pages
from tests.support.waiting import PATIENCE_S
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.timeout(1800)

TURNS = int(os.environ.get("ZKCOORD_RELEASE_TURNS", "10"))
SERVERS = {
    "redis": (Redis, "redis://127.0.0.1:{}"),
    "postgres": (Postgres, "postgresql+psycopg://postgres@127.0.0.1:{}/postgres"),
    "mariadb": (MariaDb, "mysql+pymysql://root@127.0.0.1:{}/shop"),
}


@pytest.fixture(scope="session")
def new_python(tmp_path_factory):
    """Today's code as users get it, with the packages of this environment for the examples, but without the clone."""
    folder = tmp_path_factory.mktemp("today")
    python = install(folder, "--no-deps", REPOSITORY)
    packages = sysconfig.get_path("purelib", "venv", {"base": folder})
    Path(packages, "examples.pth").write_text(sysconfig.get_path("purelib"))
    return python


@pytest.fixture(scope="session")
def old_python(tmp_path_factory):
    return install_release(LAST, tmp_path_factory.mktemp("release"))


@pytest.mark.parametrize("language", ["python", "commands"])
def test_examples_of_the_manual_run_unchanged(language, new_python, zk, hosts, root, started, tmp_path):
    source, examples, failed = check_out(LAST, tmp_path / "source"), {}, []
    for page in [source / "README.md", *sorted(source.glob("docs/**/*.md"))]:
        name, text = page.relative_to(source), page.read_text("utf-8")
        if doc_pages.LOCAL_REDIS in text:
            own = f"redis://127.0.0.1:{started(Redis).port}"
            page.write_text(text.replace(doc_pages.LOCAL_REDIS, own), "utf-8")
        if language == "commands":
            for line, command in doc_pages.zkcoord_commands(page):
                examples[f"{name}:{line}"] = ("bash", "-o", "pipefail", "-c", command)
        elif doc_pages.python_blocks(page):
            examples[name] = (new_python, "-I", doc_pages.__file__, page)

    for number, (name, words) in enumerate(examples.items()):
        host = Host(new_python, hosts + zk.create(f"{root}/{number}", makepath=True), tmp_path / str(number))
        host.folder.mkdir()
        with host.start(*words, stderr=subprocess.STDOUT) as process:
            output = process.communicate(timeout=4 * PATIENCE_S)[0]
        if process.returncode:
            failed.append(f"{name}:\n{output[-1500:]}")

    assert examples
    assert not failed, "\n".join([f"{len(failed)} of {len(examples)} fail", *failed])


@pytest.fixture
def place(request, started):
    """The hosts of a ZooKeeper, and the store of the locks."""
    if request.param == "zookeeper":
        zk, hosts, root = map(request.getfixturevalue, ("zk", "hosts", "root"))
        return hosts + zk.create(root), "zookeeper"
    hosts = started(EmbeddedServer).hosts
    if request.param in SERVERS:
        kind, url = SERVERS[request.param]
        return hosts, url.format(started(kind).port)
    return hosts, "zookeeper" if request.param == "embedded" else "sqlite:///locks.db"


@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize("place", ["zookeeper", "embedded", "sqlite", *SERVERS], indirect=True)
def test_old_and_new_clients_share_each_kind_of_lock(place, first, old_python, new_python, tmp_path):
    """The first one also creates the table or the znodes."""
    hosts, store = place
    old, new = (Host(python, hosts, tmp_path) for python in (old_python, new_python))
    holder, other = (old, new) if first == "old" else (new, old)

    with holder.holding(store) as held:
        during, holders = other.call("sharing.look", store)
        assert holder.call("sharing.holders", store) == holders
    after = other.call("sharing.attempt", store, PATIENCE_S)

    kinds = [kind for kind in held if kind in during and kind != "RunOnce"]
    assert dict.fromkeys(kinds, ("busy", "free")) == {kind: (during[kind], after[kind]) for kind in kinds}

    with ThreadPoolExecutor() as pool:
        sides = [
            pool.submit(host.call, "sharing.take_turns", store, kinds, side, TURNS)
            for side, host in enumerate((holder, other))
        ]
    tokens = sides[0].result()
    assert tokens == sides[1].result()
    assert {TURNS} == {len(each) for each in tokens.values()}
    assert tokens == {kind: sorted(set(each)) for kind, each in tokens.items()}

    if store == "zookeeper":
        assert ("busy", "done") == (during["RunOnce"], after["RunOnce"])


@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize("place", ["sqlite", *SERVERS], indirect=["place"])
def test_old_and_new_clients_share_permits_limits_and_read_write_locks(
    place, first, old_python, new_python, tmp_path
):
    hosts, store = place
    old, new = (Host(python, hosts, tmp_path) for python in (old_python, new_python))
    holder, other = (old, new) if first == "old" else (new, old)

    with holder.holding(store, "permits.hold"):
        found = other.call("permits.look", store)
        assert holder.call("permits.look", store) == found

    recorded = load(LAST, "permits-sql")
    for key in ("available", "is granted"):
        assert {name: lock[key] for name, lock in recorded["read"].items()} == {
            name: lock[key] for name, lock in found.items()
        }
    assert recorded["limits"] == other.call("permits.limits", store)


@pytest.mark.parametrize("place", ["zookeeper", "sqlite", *SERVERS], indirect=True)
def test_old_and_new_waiters_share_a_busy_semaphore(place, old_python, new_python, tmp_path):
    with ThreadPoolExecutor() as pool:
        sides = [
            pool.submit(Host(python, place[0], tmp_path).call, "sharing.crowd", place[1], side, 4, 5 * TURNS)
            for side, python in enumerate((old_python, new_python))
        ]

    assert 4 == max(side.result() for side in sides)


@pytest.mark.parametrize("place", ["zookeeper", *SERVERS], indirect=True)
def test_old_and_new_waiters_share_a_busy_reservation(place, old_python, new_python, tmp_path):
    with ThreadPoolExecutor() as pool:
        sides = [
            pool.submit(
                Host(python, place[0], tmp_path).call, "sharing.crowd", place[1], side, 4, 5 * TURNS, True
            )
            for side, python in enumerate((old_python, new_python))
        ]

    assert 4 == max(side.result() for side in sides)


@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize("place", ["sqlite", *SERVERS], indirect=["place"])
def test_old_and_new_members_share_a_group_shards_and_worker_ids(
    place, first, old_python, new_python, tmp_path
):
    hosts, store = place
    old, new = (Host(python, hosts, tmp_path) for python in (old_python, new_python))
    holder, other = (old, new) if first == "old" else (new, old)

    with holder.holding(store, "members.hold"):
        found = other.call("members.look", store)
        assert holder.call("members.look", store) == found

    recorded = load(LAST, "members-sql")["read"]
    for key in ("owners of the shards", "another number of shards", "a member's id", "free worker number"):
        assert recorded[key] == found[key]


@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize("place", ["embedded", "sqlite", *SERVERS], indirect=["place"])
@pytest.mark.parametrize("program", ["starts", "windows"])
def test_old_and_new_hosts_share_one_rate_limit(program, place, first, old_python, new_python, tmp_path):
    hosts, store = place
    old, new = (Host(python, hosts, tmp_path) for python in (old_python, new_python))
    writer, other = (old, new) if first == "old" else (new, old)

    writer.call(f"{program}.write", store)

    assert load(LAST, f"{program}-sql")["read"] == other.call(f"{program}.read", store)


@pytest.mark.parametrize("slot", ["minute", "hour", "day", "batch-1"])
def test_old_and_new_hosts_share_a_job(slot, old_python, new_python, started, tmp_path):
    hosts = started(EmbeddedServer).hosts
    old, new = (Host(python, hosts, tmp_path) for python in (old_python, new_python))
    for path, order in (("/old-first", (old, new)), ("/new-first", (new, old))):
        ran = []
        for host in order:
            words = "-I", "-m", "zkcoord", "run", "--slot", slot, path, "printenv", "ZKCOORD_SLOT"
            with host.start(host.python, *words) as process:
                ran += process.communicate(timeout=PATIENCE_S)[0].split()
            assert 0 == process.returncode
        # The next slot may have begun between the two.
        assert len(ran) == 1 or (ran[0] != ran[1] and len(ran[0]) == len(ran[1]))


@pytest.mark.parametrize("place", ["embedded", "redis", "postgres", "sqlite"], indirect=True)
def test_old_and_new_hosts_make_each_attempt_once(place, old_python, new_python, tmp_path):
    (hosts, store), count = place, 16
    with ThreadPoolExecutor() as pool:
        sides = [
            pool.submit(Host(python, hosts, tmp_path).call, "sharing.share_jobs", store, side, count)
            for side, python in enumerate((old_python, new_python))
        ]
    old, new = (side.result() for side in sides)

    assert [[number, at + 1] for number in range(count) for at in range(1 + number % 2)] == sorted(old + new)
    assert old
    assert new


#: The kinds of ``client=``; see `programs.clients`.
CLIENTS = [
    "Redis",
    "Redis for asyncio",
    "ConnectionPool",
    "master_for",
    "Sentinel's URL",
    "RedisCluster",
    "Redlock",
    "Prefixed Redis",
    "function",
    "URL with a schema",
    "Django's connection",
    "Prefixed Engine",
    "Engine with connect_args",
    "Engine with a creator",
    *(f"Engine with a {event} listener" for event in ("do_connect", "connect", "checkout")),
    *(
        f"AsyncEngine of {driver} with a {event} listener"
        for driver in ("psycopg", "asyncpg")
        for event in ("connect", "checkout")
    ),
]


@pytest.fixture(scope="module")
def servers():
    """The database, and the ports of all servers."""
    with ExitStack() as stack:

        def start(kind, *arguments):
            try:
                return stack.enter_context(kind(*arguments))
            except NoServerError as error:
                pytest.skip(str(error))

        postgres, redis = start(Postgres), start(Redis)
        yield (
            postgres,
            {
                "postgres": postgres.port,
                "redis": redis.port,
                "sentinel": start(Sentinel, f"sentinel monitor shop 127.0.0.1 {redis.port} 1").port,
                "cluster": [node.port for node in start_cluster(start)],
                "redlock": [start(Redis).port for _ in range(3)],
            },
        )


@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize("kind", CLIENTS)
def test_old_and_new_clients_exclude_each_other_with_each_kind_of_client(
    kind, first, servers, old_python, new_python, tmp_path
):
    postgres, ports = servers
    where = ports | {"schema": f"s{uuid.uuid4().hex}"}
    ask(postgres, f"CREATE SCHEMA {where['schema']}")
    old, new = (Host(python, "", tmp_path) for python in (old_python, new_python))
    holder, other = (old, new) if first == "old" else (new, old)

    with holder.holding([kind, where], "clients.hold") as token:
        assert [[token], False] == other.call("clients.holders", [kind, where])

    assert [[], True] == other.call("clients.holders", [kind, where])
    assert [] == ask(postgres, "SELECT tablename FROM pg_tables WHERE schemaname = 'public'")

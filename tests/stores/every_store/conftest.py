"""What can stand where hosts go: ZooKeeper's address, and the URL of each other store."""

import uuid
from contextlib import ExitStack
from functools import cache

import pytest

from tests.support.plugins.runs import shared_server
from tests.support.servers.databases import MariaDb, NoServerError, PgBouncer, Postgres, Redis
from tests.support.servers.kept import forget_servers
from tests.support.servers.redis_cluster import start_cluster
from tests.support.servers.stores import IS_FULL
from tests.support.servers.zookeeper import is_real_required
from tests.support.subprocesses import cli
from zkcoord import close_connections
from zkcoord._stores.memory.store import MemoryStore
from zkcoord._stores.zookeeper.coordinator import default as _default
from zkcoord.cli.app import run
from zkcoord.server import EmbeddedServer

KINDS = ("redis", "postgres", "sqlite", *(("mariadb", "pgbouncer", "asyncpg", "cluster") if IS_FULL else ()))


@pytest.fixture(scope="session")
def hosts_of(tmp_path_factory):
    def start(kind, *arguments):
        try:
            return stack.enter_context(kind(*arguments))
        except NoServerError as error:
            if is_real_required():
                raise
            pytest.skip(str(error))

    def sqlite():
        file = tmp_path_factory.mktemp("sites") / "jobs.db"
        file.touch()  # commands that only read refuse a file that is missing
        return f"sqlite:///{file}"

    shared, in_memory = cache(start), MemoryStore()
    ways = {
        "zookeeper": lambda: shared(EmbeddedServer).hosts,
        "redis": lambda: f"redis://127.0.0.1:{shared(Redis).port}",
        "cluster": lambda: f"redis://127.0.0.1:{start_cluster(start)[0].port}",
        "postgres": lambda: f"postgres://postgres@127.0.0.1:{shared(Postgres).port}/postgres",
        "asyncpg": lambda: f"postgresql+asyncpg://postgres@127.0.0.1:{shared(Postgres).port}/postgres",
        "pgbouncer": lambda: (
            f"postgres://postgres@127.0.0.1:{shared(PgBouncer, shared(Postgres)).port}/postgres"
        ),
        "mariadb": lambda: f"mysql://root@127.0.0.1:{shared(MariaDb).port}/shop",
        "memory": lambda: in_memory.url,
        "sqlite": sqlite,
    }
    with ExitStack() as stack:
        yield cache(shared_server()(lambda kind: ways[kind]()))


@pytest.fixture(autouse=True)
def use(monkeypatch):
    """``use(hosts)`` sets the variable, in a process that has configured nothing."""
    _default.reset()
    monkeypatch.setenv("ZKCOORD_HOSTS", "")
    yield lambda hosts: monkeypatch.setenv("ZKCOORD_HOSTS", hosts) or hosts
    _default.reset()
    close_connections()
    forget_servers()


@pytest.fixture(params=("zookeeper", *KINDS))
def anywhere(request, hosts_of, use):
    return use(hosts_of(request.param))


@pytest.fixture(params=KINDS)
def url(request, hosts_of, use):
    return use(hosts_of(request.param))


@pytest.fixture
def path():
    return f"/{uuid.uuid4().hex}/job"


@pytest.fixture
def zkcoord(capsys):
    """Run a command here; gives exit code, stdout and stderr."""

    def call(*arguments):
        capsys.readouterr()
        return run(arguments), *capsys.readouterr()

    return call


@pytest.fixture
def spawn():
    """As ``cli.start``, for a process that ends with the test."""
    with ExitStack() as stack:

        def start(*arguments, **options):
            process = stack.enter_context(cli.start(*arguments, **options))
            stack.callback(process.kill)
            return process

        yield start


@pytest.fixture
def quick_polls(monkeypatch):
    """Followers on Redis and SQL see a change ten times as soon."""
    for module in ("store", "store_async", "shared.group_member"):
        monkeypatch.setattr(f"zkcoord._stores.leases.{module}.POLL_INTERVAL_S", 0.05)

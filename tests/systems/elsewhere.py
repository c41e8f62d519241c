"""The long runs on other systems and versions of ZooKeeper. Each starts pytest again, on a selection of the tests."""

import os
import subprocess
import sys

import pytest

from tests.support.servers.databases import MariaDb, Postgres, Redis
from tests.support.servers.versions import version_of
from tests.support.servers.zookeeper import ZooKeeperServer
from tests.systems import fetch

pytestmark = pytest.mark.timeout(1800)

EVERYDAY = "tests/systems/everyday.py"

#: What depends most on the server's version.
OF_SERVERS = """
    tests/server/protocol tests/server/test_differential.py tests/server/test_stored.py
    tests/stores/zookeeper/kazoo/test_tls.py tests/systems/test_protected_root.py
    tests/stores/zookeeper/locks/test_every_kind.py tests/stores/zookeeper/locks/test_operators.py
    tests/stores/zookeeper/monitoring/test_queues.py tests/cli/commands/test_doctor.py tests/docs/test_programs.py
""".split()


def passes(python, arguments, variables):
    # Pipes, because Python under Wine cannot use every kind of file as its input and output.
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    command = [*python, "-m", "pytest", "-q", "--tb=short", *arguments]
    with subprocess.Popen(command, cwd=fetch.ROOT, env=variables, errors="replace", **pipes) as process:
        process.stdin.close()
        while character := process.stdout.read(1):
            print(character, end="", flush=True)
    return 0 == process.returncode


@pytest.fixture
def _stores_by_url(monkeypatch):
    with Redis() as redis, Postgres() as postgres, MariaDb() as maria:
        monkeypatch.setenv(
            "ZKCOORD_TEST_STORES",
            f"redis://127.0.0.1:{redis.port} postgresql+psycopg://postgres@127.0.0.1:{postgres.port}/postgres"
            f" mysql+pymysql://root@127.0.0.1:{maria.port}/shop",
        )
        yield


@pytest.mark.usefixtures("_stores_by_url")
def test_windows():
    folder = fetch.windows()

    assert passes(["wine", folder / "python/python.exe"], [EVERYDAY], fetch.wine_variables(folder))


@pytest.mark.usefixtures("_stores_by_url")
def test_macos():
    variables = {**os.environ, "PYTHONPATH": str(fetch.ROOT / "tests/systems/like_macos")}

    # That folder imports zkcoord before pytest does.
    assert passes([sys.executable], [EVERYDAY, "-Wignore::pytest.PytestAssertRewriteWarning"], variables)
    fetch.run("mypy", "--platform=darwin", "--cache-dir=.mypy_cache/darwin", cwd=fetch.ROOT)


@pytest.fixture
def on_zookeeper(version, monkeypatch):
    """Starts this version of ZooKeeper, and gives the variables with which tests use it."""
    home = fetch.zookeeper(version)
    monkeypatch.setenv("ZOOKEEPER_HOME", str(home))
    with ZooKeeperServer() as server:
        assert "{}.{}.{}.".format(*version_of(server.hosts)).startswith(f"{version}.")
        print(f"\n{server.description}, with ZOOKEEPER_HOME={home}")
        yield {**os.environ, "ZKCOORD_TEST_HOSTS": server.hosts, "ZKCOORD_REQUIRE_REAL": "1"}


@pytest.mark.parametrize("version", fetch.ZOOKEEPERS)
def test_zookeeper(on_zookeeper):
    assert passes([sys.executable], ["-m", "real", *OF_SERVERS], on_zookeeper)


@pytest.mark.parametrize("version", [fetch.NEWEST])
def test_curator(version, on_zookeeper):
    jars = os.pathsep.join(map(str, sorted(fetch.zookeeper(version).glob("lib/*.jar"))))
    tests = ["tests/interop", "--ignore=tests/interop/test_curator_discovery.py"]

    assert "curator-recipes-5.9." in jars
    assert passes([sys.executable], tests, {**on_zookeeper, "ZKCOORD_CURATOR_JARS": jars})

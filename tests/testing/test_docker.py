"""ZooKeeper from Docker, for users' tests and for ours: the real testcontainers, on a stand-in for the engine."""

import logging
import os
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.version import Version

from tests.support.servers.docker_engine import Engine
from tests.support.servers.zookeeper import DOCKER_HAS_FAILED, find_classpath, find_java
from zkcoord._runtime import settings
from zkcoord.testing import NoZooKeeperError, ServerStartError, find_zookeeper
from zkcoord.testing.find import IMAGE, DockerServer, ping_docker

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]
WHY = "Docker cannot start zookeeper:3.9 (toomanyrequests: the limit of pulls is reached)"
UNUSED = [f"-pno:{name}" for name in ("randomly", "anyio", "pytest_cov", "cacheprovider")]

needs_installed = pytest.mark.skipif(
    not (find_java() and find_classpath()), reason="no ZooKeeper is installed"
)


@pytest.fixture
def engine(monkeypatch):
    """
    The engine of this process, where it has no reaper, and of the programs that it starts.

    Name it before `pytester`, which unloads the modules that are imported after it.
    """
    from testcontainers.core.config import ConnectionMode
    from testcontainers.core.config import testcontainers_config as config

    ours = ("ZKCOORD_TEST_HOSTS", "ZKCOORD_REQUIRE_REAL", DOCKER_HAS_FAILED)
    for name in [*os.environ]:
        if name in ours or name.startswith(("DOCKER_", "TESTCONTAINERS_", "TC_")):
            monkeypatch.delenv(name)
    with Engine() as engine:
        monkeypatch.setenv("DOCKER_HOST", engine.url)
        monkeypatch.setenv("TESTCONTAINERS_CONNECTION_MODE", "docker_host")  # also inside a container
        monkeypatch.setenv("no_proxy", "*")
        monkeypatch.setattr(config, "tc_properties", {})
        monkeypatch.setattr(config, "connection_mode_override", ConnectionMode.docker_host)
        monkeypatch.setattr(config, "ryuk_disabled", True)
        yield engine
    # Older releases leave some containers to the reaper, and the stand-in's removes nothing.
    assert {} == engine.containers or Version(version("testcontainers")) < Version("4.15")


@pytest.fixture
def _no_java(monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    monkeypatch.delenv("JAVA_HOME", raising=False)


def run_users_test(pytester, expected="ZooKeeper"):
    pytester.makepyfile(
        "def test_it(zk_client, zk_server):\n"
        "    zk_client.create('/a')\n"
        f"    assert {expected!r} in zk_server.description\n"
    )
    return pytester.runpytest_subprocess(*UNUSED, "--zk-server=real", "-W", "error")


def run_our_test(pytester):
    """It passes on any server, and says which one it has."""
    test = pytester.makepyfile(
        "import pytest\n"
        "@pytest.fixture(scope='session', autouse=True)\n"
        "def begin():\n"
        "    print('the timeout runs')\n"
        "def test_it(zk, request):\n"
        "    print('on', 'a real' if 'zookeeper' in request.fixturenames else 'the embedded', 'server')\n"
    )
    result = pytester.runpytest_subprocess(
        *UNUSED, "-c", ROOT / "pyproject.toml", "-ptests.conftest", "-s", test
    )
    result.assert_outcomes(passed=1)
    return result.stdout.str()


# --- a user's tests --------------------------------------------------------------------------------------------------


def test_start_after_an_interrupted_one_begins_anew(engine, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    engine.fault, server = "pull", DockerServer()
    with monkeypatch.context() as patched:
        patched.setattr("testcontainers.core.container.DockerContainer.start", interrupt)
        with pytest.raises(KeyboardInterrupt):
            server.start()

    with pytest.raises(NoZooKeeperError):
        server.start()


def test_fixture_runs_on_a_container_and_leaves_none(engine, pytester):
    run_users_test(pytester, "in Docker").assert_outcomes(passed=1)

    reaper, zookeeper = engine.created
    assert ("ryuk" in reaper["Image"], IMAGE) == (True, zookeeper["Image"])


@needs_installed
def test_fixture_takes_the_installed_server_if_docker_cannot_pull(engine, pytester):
    engine.fault = "pull"

    result = run_users_test(pytester, "installed")

    result.assert_outcomes(passed=1, warnings=1)
    assert 1 == result.stdout.str().count(WHY)


@pytest.mark.usefixtures("_no_java")
@pytest.mark.parametrize(("required", "outcome"), [("0", "skipped"), ("1", "errors")])
def test_fixture_says_why_if_docker_cannot_pull_and_nothing_is_installed(
    engine, pytester, monkeypatch, required, outcome
):
    engine.fault = "pull"
    monkeypatch.setenv("ZKCOORD_REQUIRE_REAL", required)

    result = run_users_test(pytester)

    result.assert_outcomes(**{outcome: 1})
    assert WHY in result.stdout.str()
    assert "APIError" not in result.stdout.str()


# --- without pytest --------------------------------------------------------------------------------------------------


def test_container_is_started_once_with_what_tests_need(engine):
    server = DockerServer(tick_time_ms=300).start().start()
    assert "imok" == server.four_letter("ruok")
    server.stop()
    server.stop()

    (made,) = engine.created
    assert {"ZOO_TICK_TIME=300", "ZOO_4LW_COMMANDS_WHITELIST=*"} < set(made["Env"])
    assert ["2181/tcp"] == list(made["ExposedPorts"])


def test_container_that_never_serves_is_removed_and_its_log_shown(engine):
    engine.fault = "silent"

    with pytest.raises(ServerStartError) as caught:
        DockerServer(start_timeout=0.1).start()

    assert ["container log: It has Started!\n"] == caught.value.__notes__


@pytest.mark.parametrize(("fault", "reason"), [("pull", "toomanyrequests"), ("start", "no space left")])
def test_error_names_what_docker_could_not_do(engine, fault, reason):
    engine.fault = fault

    with pytest.raises(NoZooKeeperError, match=f"Docker cannot start .*{reason}.*apt-get install zookeeper"):
        find_zookeeper(is_installed=lambda: False).start()


@needs_installed
def test_found_server_becomes_the_installed_one_and_logs_why(engine, caplog, monkeypatch):
    engine.fault = "pull"
    monkeypatch.setattr(settings, "_logged_warnings", set())

    server = find_zookeeper().start()
    try:
        assert "imok" == server.start().four_letter("ruok")
        assert "installed" in server.description
    finally:
        server.stop()

    assert [IMAGE] == engine.pulls
    assert [True] == [WHY in one.message for one in caplog.records if one.levelno == logging.WARNING]
    with pytest.raises(ConnectionRefusedError):
        server.four_letter("ruok")


def test_engine_is_found_with_an_old_testcontainers(engine, monkeypatch):
    monkeypatch.delattr("testcontainers.core.docker_client.get_docker_host")

    assert ping_docker()


# --- our own tests ---------------------------------------------------------------------------------------------------


@needs_installed
def test_our_tests_prefer_the_installed_server(engine, pytester):
    assert "on a real server" in run_our_test(pytester)
    assert [] == engine.pulls


@pytest.mark.usefixtures("_no_java")
def test_our_tests_get_a_container_before_the_first_begins(engine, pytester):
    before, _, during = run_our_test(pytester).partition("the timeout runs")

    assert "can take minutes" in before
    assert "on a real server" in during
    assert 1 == [made["Image"] for made in engine.created].count(IMAGE)


@pytest.mark.usefixtures("_no_java")
def test_our_tests_take_the_embedded_server_if_docker_cannot_pull(engine, pytester):
    engine.fault = "pull"

    said = run_our_test(pytester)

    assert "on the embedded server" in said
    assert (1, 1) == (said.count(WHY), len(engine.pulls))

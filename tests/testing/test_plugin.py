"""The pytest plugin, as a user's project would use it: found by pytest itself, embedded by default."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.subprocesses.doc_pages import read_blocks
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator
from zkcoord.server import EmbeddedServer
from zkcoord.testing import ZooKeeperServer

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]

USER_TESTS = """
import asyncio

from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss, NoNodeError
import pytest

from zkcoord import AsyncZkLock, Coordinator, ZkLock
from zkcoord.testing import LeftBehindError


def test_client_has_a_place_of_its_own(zk_client, zk_hosts):
    assert [] == [name for name in zk_client.get_children("/") if name != "zookeeper"]
    zk_client.create("/a", b"x")
    other = KazooClient(zk_hosts)
    other.start()
    assert b"x" == other.get("/a")[0]
    other.stop()
    other.close()


def test_next_test_starts_empty(zk_client):
    assert zk_client.exists("/a") is None


def test_session_ends_on_the_server(zk_client, zk_hosts, expire_session):
    states = []
    zk_client.add_listener(states.append)
    zk_client.create("/mine", b"", ephemeral=True)
    other = KazooClient(zk_hosts)
    other.start()
    expire_session(zk_client)
    assert other.exists("/mine") is None
    other.stop()
    other.close()


def test_tasks_work(zk_coordinator, zk_run):
    async def hold(name):
        async with AsyncZkLock(f"/locks/{name}", client=zk_coordinator, timeout=10) as grant:
            return grant.token

    async def main():
        return await asyncio.gather(hold("a"), hold("a"), hold("b"))

    assert 3 == len(set(zk_run(main())))


def test_what_is_left_behind_is_an_error(zk_run):
    async def main():
        main.left = asyncio.create_task(asyncio.sleep(60))

    with pytest.raises(LeftBehindError, match="still running"):
        zk_run(main())


def test_locks_work(zk_hosts):
    with Coordinator(zk_hosts) as coordinator, ZkLock("/locks/a", client=coordinator, timeout=10) as grant:
        assert grant.token > 0
"""

FAULT_TESTS = """
import pytest
from kazoo.exceptions import ConnectionLoss


def test_a_lost_reply_and_nothing_left_of_the_fault(zk_client, zk_faults):
    zk_faults.cut_after(operation="create*")
    with pytest.raises(ConnectionLoss):
        zk_client.create("/a")
    zk_client.retry(zk_client.get_children, "/")
    assert zk_client.retry(zk_client.exists, "/a")


def test_the_next_test_is_undisturbed(zk_client):
    zk_client.create("/a")


def test_a_client_can_be_stopped_whatever_fixture_comes_first(zk_faults, zk_client):
    zk_faults.stall()


def test_an_outage(zk_server, zk_client):
    zk_server.stop()


def test_the_end_of_all_sessions(zk_server, zk_client):
    for session in zk_server.sessions():
        zk_server.expire(session)


def test_the_next_test_has_a_server(zk_client):
    zk_client.create("/a")
"""


COROUTINES = """
import asyncio

import pytest

from zkcoord import AsyncZkLock, GrantLostError


async def export(coordinator, started):
    async with AsyncZkLock("/export", client=coordinator):
        started.set()
        await asyncio.sleep(60)


def test_a_lost_lock_stops_the_export(zk_coordinator, zk_run, expire_session):
    async def main():
        started = asyncio.Event()
        exporting = asyncio.create_task(export(zk_coordinator, started))
        await started.wait()
        await asyncio.to_thread(expire_session, zk_coordinator)
        with pytest.raises(GrantLostError, match="expired"):
            await exporting

    zk_run(main())
"""

AFTERWARDS = """
import os
import threading

import zkcoord
from zkcoord import Coordinator, ZkLock

zkcoord.configure(hosts="127.0.0.1:1")
before, grants = Coordinator.of(), []
threads, errors, is_over = [], [], threading.Event()


def test_while_the_default_is_another(zk_default, zk_hosts):
    assert zk_hosts == Coordinator.of().hosts == Coordinator().hosts
    grants.append(ZkLock("/a", timeout=5).acquire())


def test_a_thread_is_left_running(zk_default):
    def work():
        is_over.wait()
        try:
            Coordinator.of()
        except zkcoord.ConfigError as error:
            errors.append(str(error))

    threads.append(threading.Thread(target=work))
    threads[0].start()


def test_it_is_back():
    is_over.set()
    threads[0].join()
    assert "the test that started this thread has finished" in errors[0]
    assert "LOST" == grants[0].status
    assert Coordinator.of() is before
    assert "ZKCOORD_HOSTS" not in os.environ
    before.close()
    assert "127.0.0.1:1" == Coordinator.of().hosts
"""


@pytest.fixture(autouse=True)
def _quick_start(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave out plugins that do not matter here: half of a start would be theirs. `pytester` clears the variable."""
    names = ("randomly", "hypothesispytest", "anyio", "pytest_cov")
    monkeypatch.setenv("PYTEST_ADDOPTS", " ".join(f"-pno:{name}" for name in names))


@pytest.fixture(params=["embedded", "hosts"])
def choice(request: pytest.FixtureRequest) -> str:
    """What is given to ``--zk-server``."""
    if request.param == "embedded":
        return "embedded"
    hosts: str = request.getfixturevalue("hosts")
    return hosts


def test_fixtures_work_on_every_server(pytester: pytest.Pytester, choice: str) -> None:
    pytester.makepyfile(USER_TESTS)
    result = pytester.runpytest_subprocess(f"--zk-server={choice}", "-W", "error")
    result.assert_outcomes(passed=6)


def test_real_server_is_started_for_the_run(pytester: pytest.Pytester, zookeeper, monkeypatch) -> None:
    if isinstance(zookeeper, ZooKeeperServer):  # then no image is pulled
        monkeypatch.setenv("DOCKER_HOST", f"unix://{pytester.path}/none")
    pytester.makepyfile(
        "def test_it(zk_client, zk_server):\n"
        "    assert zk_server.mntr()\n"
        "    zk_server.stop()  # at the end of the test, another one is started\n"
    )
    result = pytester.runpytest_subprocess("--zk-server=real")
    result.assert_outcomes(passed=1)


def test_embedded_is_the_default_and_faults_end_with_their_test(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(FAULT_TESTS)
    result = pytester.runpytest_subprocess()
    result.assert_outcomes(passed=6)


def test_ctrl_c_ends_the_run_though_a_fault_is_in_force(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        "def test_it(zk_faults, zk_client):\n    zk_faults.stall()\n    raise KeyboardInterrupt\n"
    )
    result = pytester.runpytest_subprocess(timeout=PATIENCE_S)
    assert pytest.ExitCode.INTERRUPTED == result.ret


def test_program_of_the_docs_passes_its_tests(pytester: pytest.Pytester) -> None:
    """And what it had before the test is back afterwards, its environment and the options it was configured with."""
    blocks = list(read_blocks(ROOT / "docs" / "howto" / "test-your-program.md"))
    codes = [block.code for block in blocks if block.language == "python"]
    names = "shop test_shop export test_export test_report test_leader test_shards test_rates test_faults"
    files = dict(zip(names.split(), codes, strict=True))
    on_leases = files["test_leader"].replace("zk_default, expire_session", "zk_fake_store")
    files["test_lease_leader"] = on_leases.replace("expire_session(", 'zk_fake_store.lose("/shop/reminders"')
    pytester.makepyfile(**files, test_coroutines=COROUTINES, test_zz_afterwards=AFTERWARDS)
    result = pytester.runpytest_subprocess("-W", "error")
    result.assert_outcomes(passed=16)


def test_child_processes_use_the_server_of_their_own_test(pytester: pytest.Pytester) -> None:
    """Also where they come from a process that began in an earlier test, as they do by default."""
    pytester.makepyfile(
        program="from zkcoord import Coordinator\n\n\ndef main(queue):\n    queue.put(Coordinator.of().hosts)\n",
        test_it="""
        import multiprocessing
        from concurrent.futures import ProcessPoolExecutor

        import program
        import pytest


        @pytest.mark.parametrize("number", range(2))
        def test_child(zk_default, zk_hosts, number):
            context = multiprocessing.get_context("forkserver")
            queue = context.SimpleQueue()
            child = context.Process(target=program.main, args=(queue,))
            child.start()
            child.join()
            assert 0 == child.exitcode
            assert zk_hosts == queue.get()


        @pytest.fixture(scope="module")
        def pool():
            with ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as pool:
                yield pool


        @pytest.mark.parametrize("number", range(2))
        def test_a_pool_outlives_a_test(pool, zk_default, number):
            assert pool.submit(abs, -1).result() == 1
        """,
    )
    pytester.runpytest_subprocess("-W", "error").assert_outcomes(passed=4)


def test_faults_elsewhere_are_skipped_with_the_reason(pytester: pytest.Pytester, hosts: str) -> None:
    pytester.makepyfile(FAULT_TESTS)
    result = pytester.runpytest_subprocess(f"--zk-server={hosts}", "-rs", "-k", "lost_reply")
    result.assert_outcomes(skipped=1)
    result.stdout.fnmatch_lines(["*faults need the embedded server*"])


def test_znodes_that_only_their_test_may_delete_are_no_error(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        from kazoo.security import make_digest_acl

        from zkcoord import Coordinator, ZkLock


        def test_it(zk_hosts):
            acl = [make_digest_acl("app", "secret", all=True)]
            with Coordinator(zk_hosts, auth=[("digest", "app:secret")], acl=acl) as coordinator:
                ZkLock("/locks/orders", client=coordinator).acquire().release()
        """
    )
    pytester.runpytest_subprocess("-W", "error").assert_outcomes(passed=1)
    with EmbeddedServer() as server:  # as a running one, on which they stay
        result = pytester.runpytest_subprocess(f"--zk-server={server.hosts}")
    result.assert_outcomes(passed=1, warnings=1)


def test_nothing_is_made_outside_a_chroot_that_is_given(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("def test_it(zk_client):\n    assert zk_client.chroot.startswith('/ci/one/test-')\n")
    with EmbeddedServer() as server:
        result = pytester.runpytest_subprocess(f"--zk-server={server.hosts}/ci/one/")
    result.assert_outcomes(passed=1)


def test_unreachable_servers_fail_at_once_and_by_name(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("def test_it(zk_client):\n    pass\n")
    result = pytester.runpytest_subprocess("--zk-server=127.0.0.1:1")
    result.assert_outcomes(errors=1)
    result.stdout.fnmatch_lines(["--zk-server=127.0.0.1:1 cannot be reached: *"])


def test_session_of_a_client_without_connection_is_refused(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import pytest
        from kazoo.client import KazooClient
        from zkcoord import ConfigError

        def test_it(expire_session):
            with pytest.raises(ConfigError, match="not connected"):
                expire_session(KazooClient())
        """
    )
    pytester.runpytest_subprocess().assert_outcomes(passed=1)


@pytest.mark.slow
def test_a_fresh_environment_needs_only_the_extra(tmp_path: Path) -> None:
    """A wheel of this tree, in a new environment, found by pytest itself; kazoo.testing and its helpers stay out."""
    pytest.importorskip(
        "uv", reason="scripts/_setup could not get uv, without which this takes a quarter of a minute"
    )
    uv, python = [sys.executable, "-m", "uv"], tmp_path / "venv" / "bin" / "python"
    subprocess.run([*uv, "venv", "--python", sys.executable, tmp_path / "venv"], check=True, timeout=120)
    subprocess.run([*uv, "pip", "install", "--python", python, f"{ROOT}[testing]"], check=True, timeout=240)
    project = tmp_path / "project"
    project.mkdir()
    (project / "test_mine.py").write_text(
        "import sys\nfrom importlib import import_module\n\n\ndef test_it(zk_client):\n"
        "    zk_client.create('/a')\n"
        "    assert import_module('zkcoord.recipes').LeaderElection\n"
        "    assert not {'kazoo.testing', 'OpenSSL', 'jks', 'click', 'rich'} & set(sys.modules)\n"
    )
    bare = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "ZKCOORD"))}
    run = [python, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", "."]
    done = subprocess.run(run, cwd=project, env=bare, capture_output=True, text=True, timeout=120)
    assert 0 == done.returncode, done.stdout + done.stderr
    assert "1 passed" in done.stdout


def test_the_test_server_gets_no_real_credentials(pytester: pytest.Pytester, monkeypatch) -> None:
    for name, value in {"AUTH": "digest:app:example", "ACL": "auth::cdrwa", "TLS": "1"}.items():
        monkeypatch.setenv(f"ZKCOORD_{name}", value)
    pytester.makepyfile(
        """
        import os

        from zkcoord import Coordinator, ZkLock


        def test_it(zk_default):
            with Coordinator.from_env() as client:
                assert not (client.client.auth_data or client.client.use_ssl)
                ZkLock("/a", client=client, timeout=10).acquire().release()


        def test_they_are_back():
            assert "1" == os.environ["ZKCOORD_TLS"]
        """
    )
    pytester.runpytest_subprocess().assert_outcomes(passed=2)


@pytest.mark.parametrize("fixture", ["zk_default", "zk_fake_store"])
@pytest.mark.parametrize("store", ["zookeeper", "sqlite"])
def test_a_wider_fixture_does_not_reach_the_real_store(
    pytester, monkeypatch, tmp_path, fixture, store
) -> None:
    pytester.makepyfile(
        f"""
        import pytest

        import zkcoord
        from zkcoord.recipes import once


        def refused(call):
            with pytest.raises(zkcoord.ConfigError, match="scope of a function"):
                call()


        @pytest.fixture(scope="module")
        def report():
            zkcoord.configure(session_timeout=20)  # as an application factory does
            job = once("/report", slot="day", timeout=10)(lambda: "sent")
            refused(job)
            if {store!r} == "zookeeper":
                for make in (zkcoord.Coordinator, zkcoord.Coordinator.from_env):
                    with make() as own:
                        refused(zkcoord.ZkLock("/a", client=own, timeout=10).acquire)
            else:
                refused(zkcoord.SqlLock("/a", timeout=10).acquire)
            yield job
            refused(job)


        def test_it({fixture}, report):
            assert "sent" == report()
        """
    )
    with EmbeddedServer() as real, Coordinator(real.hosts) as client:
        database = tmp_path / "real.db"
        monkeypatch.setenv("ZKCOORD_HOSTS", real.hosts if store == "zookeeper" else f"sqlite:///{database}")
        pytester.runpytest_subprocess().assert_outcomes(passed=1)

        assert (["zookeeper"], False) == (client.connect(PATIENCE_S).get_children("/"), database.exists())

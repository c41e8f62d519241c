"""The three applications pass the scenario. At each distance and scale: ``python -m tests.tools.full apps``."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.hosts.apps.__main__ import APPLICATIONS
from tests.hosts.apps.scenario import EXAMPLES
from tests.hosts.apps.shop import manage, variables_for
from tests.support.servers.databases import Postgres, find_program
from tests.support.servers.zookeeper import find_classpath, is_real_required
from tests.support.subprocesses import programs
from tests.support.subprocesses.doc_pages import SHARED_LOCK

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")]

IS_FULL = bool(os.environ.get("ZKCOORD_APPS"))

#: The round trip in milliseconds, and the scale of the traffic.
CONDITIONS = [(2, 1), (20, 1), (2, 10), (20, 10)] if IS_FULL else [(2, 1)]

#: Only ends a scenario that hangs; each of its own waits has a limit.
LIMIT_S = 900

NEEDS = {"shop": ["postgres"], "gateway": ["redis-server"], "backups": ["java", "cc", "curl"]}


def missing_for(name):
    missing = [program for program in ("promtool", *NEEDS[name]) if not find_program(program)]
    return missing + ["zookeeper"] * (name == "backups" and not find_classpath())


def require(missing):
    if missing:
        (pytest.fail if is_real_required() else pytest.skip)(f"not installed: {', '.join(missing)}")


@pytest.fixture(scope="module", params=CONDITIONS, ids=lambda pair: "{}ms-x{}".format(*pair))
def scenarios(request, tmp_path_factory):
    """
    Start the scenarios of the selected tests, and yield their futures by name.

    With the usual traffic they run side by side, since they mostly wait for schedules and leases to run out.
    With more, each needs two cores for itself.
    """
    round_trip_ms, scale = request.param
    is_busy = (
        not IS_FULL or scale > 1
    )  # Other tests run beside the short version, and the bursts saturate two cores.
    selected = [item.callspec.params for item in request.session.items if "scenarios" in item.fixturenames]
    names = {params["name"] for params in selected if params["scenarios"] == request.param}
    with ThreadPoolExecutor(3 if scale == 1 else 1) as pool:
        futures = {}
        for name in APPLICATIONS:
            if name in names and not missing_for(name):
                options = (
                    f"--round-trip={round_trip_ms}",
                    f"--scale={scale}",
                    f"--keep={tmp_path_factory.mktemp(name)}",
                )
                command = [
                    *("timeout", "--foreground", str(LIMIT_S)),  # TERM lets it stop its hosts and servers
                    sys.executable,
                    "-m",
                    "tests.hosts.apps",
                    name,
                    *options,
                    *["--busy"] * is_busy,
                ]
                futures[name] = pool.submit(programs.run, command, timeout=2 * LIMIT_S)
        yield futures
        pool.shutdown(cancel_futures=True)  # after Ctrl-C


@pytest.mark.timeout(3 * LIMIT_S)
@pytest.mark.parametrize("name", APPLICATIONS)
def test_an_operator_sees_no_problem(scenarios, name, request):
    require(missing_for(name))
    if name == "backups":
        request.getfixturevalue("executable_tmp")  # for the library that sets its clock

    done = scenarios[name].result()

    print(*done.args, f"\n{done.stdout}{done.stderr}")
    assert 0 == done.returncode


def test_the_shop_passes_its_own_tests():
    require([] if find_program("postgres") else ["postgres"])
    with Postgres() as server:
        done = manage(EXAMPLES / "shop", variables_for(server.port), "test")
        changes = manage(EXAMPLES / "shop", variables_for(server.port), "makemigrations", "--check")

    assert 0 == done.returncode, done.stderr
    assert "Ran 4 tests" in done.stderr
    assert SHARED_LOCK not in done.stderr
    assert 0 == changes.returncode, changes.stdout

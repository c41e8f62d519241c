"""The tests that come with kazoo and tooz from PyPI, on `zkcoord.compat`: ``python -m tests.tools.full compat``."""

import os
import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from tests.releases.running import REPOSITORY, install

#: kazoo's Semaphore and SetPartitioner use the client's locks.
SUITES = {
    "kazoo": ("kazoo.tests.test_lock", "kazoo.tests.test_election", "kazoo.tests.test_partitioner"),
    "tooz": ("tooz.tests.test_coordination",),
}

LEFT_OUT = {
    "test_lock_ephemeral": "ephemeral=False is refused",
    "TestSequence": "it calls private methods of kazoo's own class",
    "test_connection_error_bad_host": "it dials another port",
}


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    ours = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["dependencies"]
    theirs = "tooz[zookeeper,etcd3gw,ipc,memcached,redis]==9.2.*", "testtools", "fixtures", "pytest"
    return install(tmp_path_factory.mktemp("venv"), *ours, *theirs)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", SUITES)
def test_their_suite_passes(python, own_zookeeper, tmp_path, name):
    variables = {
        "PYTHONPATH": os.pathsep.join([str(REPOSITORY), str(Path(__file__).parent)]),
        "ZKCOORD_HOSTS": own_zookeeper.hosts,
        "TOOZ_TEST_URL": f"zookeeper://{own_zookeeper.hosts}",
    }
    wanted = f"not ({' or '.join(LEFT_OUT)})"
    done = subprocess.run(
        [python, "-m", "pytest", "-q", "-Wignore", "-pswitch_all", "-k", wanted, "--pyargs", *SUITES[name]],
        env=os.environ | variables,
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        text=True,
        timeout=240,
    )
    print(f"\n{name}:\n{done.stdout}")
    assert 0 == done.returncode
    assert re.search(r"^[1-9]\d+ grants of zkcoord", done.stdout, re.MULTILINE)

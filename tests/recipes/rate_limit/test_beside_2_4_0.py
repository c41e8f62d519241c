"""A process of release 2.4.0 and today's code share a rate limit."""

import subprocess

import pytest

from tests.recipes.rate_limit import release_2_4_0
from tests.recipes.rate_limit.conftest import used
from tests.recipes.reservation.conftest import on
from tests.releases.running import beside_these_packages
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord.recipes import RateLimit, Window

pytestmark = pytest.mark.system

#: For each line, it tries a start with that many tokens.
OLD_HOST = """
import sys
from zkcoord import recipes

assert not hasattr(recipes, "Start")
llm = recipes.RateLimit(sys.argv[1], 10, per=600, also={"tokens": recipes.Window(1000, per=600)})
for line in sys.stdin:
    print(llm.try_acquire(weight={"tokens": int(line)}), flush=True)
"""


@pytest.fixture(scope="module")
def old_python(tmp_path_factory):
    release_2_4_0.require_history()
    return beside_these_packages(release_2_4_0.COMMIT, tmp_path_factory.mktemp("release"))


@on("zookeeper", "redis", "postgres")
def test_each_counts_what_the_other_has_booked_and_settled(store, path, old_python):
    def old_tries(*weights):
        print(*weights, sep="\n", file=old_host.stdin, flush=True)
        return [old_host.stdout.readline().strip() for _ in weights]

    llm = RateLimit(path, 10, per=600, also={"tokens": Window(1000, per=600)})
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([old_python, "-I", "-c", OLD_HOST, path], **pipes) as old_host:
        assert ["True"] == old_tries(100)
        estimated = llm.acquire(weight={"tokens": 800}, timeout=PATIENCE_S)
        free = llm.acquire(weight={"tokens": 0}, timeout=PATIENCE_S)
        assert ["False", "True"] == old_tries(101, 100)

        estimated.settle(weight={"tokens": 300})
        wait_until(lambda: used(path)["tokens"] == 500)
        free.settle(weight={"tokens": 200})
        assert ["False", "True"] == old_tries(301, 300)

    assert llm.try_acquire() is False
    assert {"main": 5, "tokens": 1000} == used(path)

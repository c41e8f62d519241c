"""The programs of the page about reservations, with a real Celery worker and real hosts."""

import sys
from subprocess import PIPE

import pytest

from tests.support.checks.manual import DOCS, REPOSITORY
from tests.support.servers.databases import Redis
from tests.support.subprocesses import cli, programs
from tests.support.subprocesses.doc_pages import python_blocks
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Lock
from zkcoord.recipes import Reservation

pytestmark = pytest.mark.system

WEB = """
from shop import key_of, request_report

queued = [request_report(42) for _ in range(3)]
assert [True, False, False] == [one is not None for one in queued]
print("queued", flush=True)
assert "report 42" == queued[0].get(timeout=90)
assert () == key_of(42).holders()
assert "report 42" == request_report(42).get(timeout=90)
"""


@pytest.mark.parametrize("store", ["zookeeper", "redis"])
def test_a_celery_worker_gives_back_the_place_of_the_web_process(store, hosts, root, tmp_path):
    pytest.importorskip("celery")
    (block,) = (one for one in python_blocks(DOCS / "howto/reserve.md") if "Celery" in one.code)
    with Redis() as broker:
        url = f"redis://127.0.0.1:{broker.port}"
        code = block.code.rpartition("print(")[0].replace("cache+memory://", url).replace("memory://", url)
        (tmp_path / "shop.py").write_text(code)
        options = {"env": cli.environment(url if store == "redis" else hosts + root), "cwd": tmp_path}
        with programs.start([sys.executable, "-c", WEB], stdout=PIPE, text=True, **options) as web:
            assert "queued\n" == web.stdout.readline()
            words = "-m celery -A shop worker --concurrency 1 --without-mingle --without-gossip".split()
            with programs.start([sys.executable, *words], **options) as worker:
                try:
                    assert 0 == web.wait(4 * PATIENCE_S)
                finally:
                    web.kill()
                    worker.terminate()


def test_a_bad_build_halts_the_rollout_until_its_hosts_are_repaired(hosts, root, make_coordinator):
    def restart(host, build):
        env = cli.environment(hosts + root, FLEET_HOST=host, FLEET_BUILD=build)
        fleet.append(programs.start([sys.executable, REPOSITORY / "recipes/restart_a_fleet.py"], env=env))
        return fleet[-1]

    def holders():
        return sorted(one.holder for one in rollout.holders())

    client, fleet = make_coordinator(hosts + root), []
    rollout, line = (
        Reservation("/examples/restart", client=client),
        Lock("/examples/restart/%line", client=client),
    )
    try:
        assert [1, 1] == [one.wait(PATIENCE_S) for one in [restart(f"web-{n}", "bad") for n in (1, 2)]]
        bad = restart("web-3", "bad")
        wait_until(lambda: ["web-3"] == [one.label for one in line.queue()])
        good = restart("web-4", "good")
        wait_until(lambda: ["web-3", "web-4"] == [one.label for one in line.queue()])
        assert ["web-1", "web-2"] == holders()

        assert rollout.release("web-1")
        assert 1 == bad.wait(PATIENCE_S)
        assert (["web-2", "web-3"], None) == (holders(), good.poll())

        assert 0 == restart("web-2", "good").wait(PATIENCE_S)
        assert 0 == good.wait(PATIENCE_S)
        assert ["web-3"] == holders()
    finally:
        for one in fleet:
            one.kill()
            one.wait()

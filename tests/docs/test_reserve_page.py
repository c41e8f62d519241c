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

#: The page's task calls `work`, and the lists in the broker steer it.
WORK = """
import os, redis

notes = redis.Redis.from_url(app.conf.broker_url)
app.conf.task_annotations = {"*": {"autoretry_for": (OSError,), "default_retry_delay": 0, "max_retries": 1}}

def work(report_id):
    if report_id == "killed":
        os.kill(os.getpid(), 9)
    if report_id == "retried":
        notes.rpush("attempts", 1)
        if notes.blpop("outcomes")[1] == b"fail":
            raise OSError

@signals.before_task_publish.connect
def expire(body, headers, **_):
    if body[0][0] == "expired":
        headers["expires"] = "2020-01-01T00:00:00+00:00"
"""

WEB = f"""
import time
from shop import app, key_of, notes, request_report

def is_free(report_id):
    end = time.monotonic() + {PATIENCE_S}
    while key_of(report_id).holders() and time.monotonic() < end:
        time.sleep(0.05)
    return not key_of(report_id).holders()

queued = [request_report(42) for _ in range(3)]
assert [True, False, False] == [one is not None for one in queued]
print("queued", flush=True)
assert "report 42" == queued[0].get(timeout=90)
assert is_free(42)

for last in ("succeed", "fail"):
    assert request_report("retried")
    for outcome in ("fail", last):
        assert notes.blpop("attempts", {PATIENCE_S})
        assert request_report("retried") is None
        notes.rpush("outcomes", outcome)
    assert is_free("retried")

request_report("retried")  # it keeps the only process of the pool busy
assert notes.blpop("attempts", {PATIENCE_S})
assert app.control.revoke(request_report("revoked").id, reply=True, limit=1, timeout={PATIENCE_S})
notes.rpush("outcomes", "succeed")
assert request_report("expired") and request_report("killed")
assert [] == [one for one in ("revoked", "expired", "killed") if not is_free(one)]
"""


def celery_program():
    pytest.importorskip("celery")
    (block,) = (one for one in python_blocks(DOCS / "howto/reserve.md") if "Celery" in one.code)
    return block.code.rpartition("print(")[0]


@pytest.mark.parametrize("store", ["zookeeper", "redis"])
def test_a_celery_worker_gives_back_the_place_when_the_task_is_over(store, hosts, root, tmp_path):
    code = celery_program().replace('return f"report', 'return work(report_id) or f"report')
    with Redis() as broker:
        url = f"redis://127.0.0.1:{broker.port}"
        (tmp_path / "shop.py").write_text(
            code.replace("cache+memory://", url).replace("memory://", url) + WORK
        )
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


#: The first request's place is written, but its answer is lost, and the view rolls back.
VIEW = """
import django, zkcoord.testing
from unittest.mock import patch
from django.conf import settings
from django.db import transaction

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()

def unanswered(*given, write=Reservation.try_acquire, **named):
    write(*given, **named)
    raise zkcoord.ConnectionLostError("no answer in time")

with zkcoord.testing.fake_store():
    try:
        with patch.object(Reservation, "try_acquire", unanswered), transaction.atomic():
            request_report(42)
    except zkcoord.ConnectionLostError:
        for _ in range(2):
            with transaction.atomic():
                print(request_report(42) is not None)
"""


def test_a_lost_answer_in_an_atomic_request_blocks_no_report():
    with programs.start([sys.executable, "-c", celery_program() + VIEW], stdout=PIPE, text=True) as view:
        assert "True\nFalse\n" == view.communicate(timeout=PATIENCE_S)[0]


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

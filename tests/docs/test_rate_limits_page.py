"""The programs of the page about rate limits, with real processes and a real Celery worker."""

import sys
import time

import pytest

from tests.support.checks.manual import REPOSITORY
from tests.support.subprocesses import cli, programs
from tests.support.subprocesses.doc_pages import python_blocks
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.system

PAGE = REPOSITORY / "docs/howto/rate-limits.md"


def block_with(text):
    (code,) = (block.code for block in python_blocks(PAGE) if text in block.code)
    return code


def test_the_first_program_shares_its_rate_on_sqlite(tmp_path):
    command = [sys.executable, "-c", python_blocks(PAGE)[0].code]
    environment = cli.environment("sqlite:///rates.db")
    began = time.monotonic()
    processes = [programs.start(command, env=environment, cwd=tmp_path) for _ in range(3)]

    assert [0, 0, 0] == [process.wait(PATIENCE_S) for process in processes]
    assert time.monotonic() - began > 3  # 18 calls need four windows


#: Each task has already used Celery's default of three retries.
WORKER = """
from celery import Celery
from celery.contrib.testing.worker import start_worker

app = Celery(broker="memory://", backend="cache+memory://")
app.conf.broker_transport_options = {"polling_interval": 0.01}
vendor = RateLimit("/vendor", 2, per=0.3)
with start_worker(app, perform_ping_check=False, shutdown_timeout=60):
    sent = [send_order.apply_async([order], retries=3) for order in range(4)]
    assert [f"sent order {order}" for order in range(4)] == [one.get(60, interval=0.05) for one in sent]
"""


def test_the_celery_task_retries_until_it_starts(hosts, root):
    pytest.importorskip("celery")
    code = block_with("shared_task") + WORKER

    worker = programs.start([sys.executable, "-c", code], env=cli.environment(hosts + root))
    assert 0 == worker.wait(2 * PATIENCE_S)


#: The vendor refuses the first request.
VENDOR = """
import time

arrivals = []

def vendor(request):
    arrivals.append(time.monotonic())
    if len(arrivals) == 1:
        return httpx.Response(429, headers={"Retry-After": "1"})
    return httpx.Response(200, json={"text": "hello"})

with httpx.Client(base_url="http://vendor.invalid", transport=httpx.MockTransport(vendor)) as client:
    assert {"text": "hello"} == complete(client, "greet me", max_tokens=900_000).json()
first, second = arrivals
assert second - first > 0.99
assert not llm.try_acquire(weight={"tokens": 900_000})
"""


def test_the_llm_client_counts_tokens_and_obeys_retry_after(hosts, root):
    code = block_with("httpx") + VENDOR

    client = programs.start([sys.executable, "-c", code], env=cli.environment(hosts + root))
    assert 0 == client.wait(PATIENCE_S)

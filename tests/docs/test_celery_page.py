"""The task of "Time limits" on the page about Celery."""

import pytest

from tests.support.subprocesses.doc_pages import python_blocks
from tests.support.subprocesses.programs import ROOT
from zkcoord._stores.zookeeper.coordinator import default as _default

exceptions = pytest.importorskip("celery.exceptions")


@pytest.mark.parametrize(("hangs", "state"), [(2, "SUCCESS"), (3, "FAILURE")])
def test_each_attempt_after_a_time_limit_is_a_new_task(virtual, memory, monkeypatch, request, hangs, state):
    def send_invoices(session):
        retries.append(task.request.retries)
        if len(retries) <= hangs:
            virtual.sleep(task.soft_time_limit)
            raise exceptions.SoftTimeLimitExceeded

    request.addfinalizer(_default.reset)
    _default.reset()
    monkeypatch.setenv("ZKCOORD_HOSTS", memory.url)
    (block,) = (one for one in python_blocks(ROOT / "docs/howto/celery.md") if "soft_time_limit" in one.code)
    page, retries = {"__name__": f"page_{hangs}"}, []
    exec(block.code, page)
    task, page["send_invoices"] = page["bill"], send_invoices

    assert state == task.apply().state
    assert [0, 1, 2] == retries

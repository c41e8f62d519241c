"""The advice of "Time limits" on the page about Celery."""

import pytest

from zkcoord._stores.zookeeper.coordinator import default as _default
from zkcoord.recipes import once

celery = pytest.importorskip("celery")
exceptions = pytest.importorskip("celery.exceptions")


@pytest.mark.parametrize(("hangs", "state"), [(2, "SUCCESS"), (3, "FAILURE")])
def test_each_attempt_after_a_time_limit_is_a_new_task(virtual, memory, monkeypatch, request, hangs, state):
    app, retries = celery.Celery("shop", set_as_current=False), []

    @app.task(soft_time_limit=300, autoretry_for=(exceptions.SoftTimeLimitExceeded,), shared=False)
    @once("/bill", slot="CRON_TZ=UTC 0 2 * * *")
    def task():
        retries.append(task.request.retries)
        if len(retries) <= hangs:
            virtual.sleep(task.soft_time_limit)
            raise exceptions.SoftTimeLimitExceeded

    request.addfinalizer(_default.reset)
    _default.reset()
    monkeypatch.setenv("ZKCOORD_HOSTS", memory.url)

    assert state == task.apply().state
    assert [0, 1, 2] == retries

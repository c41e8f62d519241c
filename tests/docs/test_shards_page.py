"""The advice of the guide to shards, groups and worker ids holds."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.checks.manual import DOCS
from tests.support.subprocesses.doc_pages import python_blocks
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord.recipes import WorkerId

PATH = "/howto/workers"


@pytest.fixture(params=["zookeeper", "leases"])
def lose_number_zero(request):
    """Set the default store, and return a function that takes the first worker's number away."""
    if request.param == "zookeeper":
        request.getfixturevalue("zk_default")
        return request.getfixturevalue("expire_session")
    store = request.getfixturevalue("zk_fake_store")
    return lambda: store.lose(f"{PATH}/0")


def test_web_worker_gets_another_number_after_a_loss(lose_number_zero):
    blocks = python_blocks(DOCS / "howto/shards.md")
    (code,) = [block.code for block in blocks if "class WorkerNumber" in block.code]
    page = {}
    exec(code, page)
    number = page["number"]

    with ThreadPoolExecutor(1) as requests:
        assert 0 == requests.submit(number.get).result(PATIENCE_S)
        lost = number._worker
        lose_number_zero()
        wait_until(lost.grant.lost.is_set)

        with WorkerId(PATH, count=64, timeout=PATIENCE_S) as other:
            assert (0, 1) == (other.number, requests.submit(number.get).result(PATIENCE_S))
            assert 1 == number.get()
            assert number._worker.release()

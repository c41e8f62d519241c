"""A worker's number belongs to one process."""

import os

import pytest

FORKS = """
import asyncio, os, sys, zkcoord
from zkcoord.recipes import AsyncWorkerId, WorkerId

def fork(worker):
    if os.fork():
        os.wait()
        print("parent", worker.number)
        return
    try:
        print("child", worker.number)
    except zkcoord.ForeignProcessError as error:
        print("child refused" if "post_fork" in str(error) else error)
    sys.stdout.flush()
    os._exit(0)

async def main():
    async with AsyncWorkerId("/ids", count=4) as worker:
        fork(worker)

zkcoord.configure(os.environ["STORE"] or HOSTS + ROOT)
if os.environ["FRONT"] == "asyncio":
    asyncio.run(main())
else:
    with WorkerId("/ids", count=4) as worker:
        fork(worker)
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="it forks")
@pytest.mark.servers("embedded")
@pytest.mark.parametrize("front", ["threads", "asyncio"])
@pytest.mark.parametrize("store", ["zookeeper", "sqlite"])
def test_a_forked_child_cannot_read_the_number_of_its_parent(run_script, tmp_path, store, front):
    url = f"sqlite:///{tmp_path}/locks.db" if store == "sqlite" else ""

    assert "child refused\nparent 0\n" == run_script(FORKS, STORE=url, FRONT=front)

"""Replies are read while a batch of tasks, which keep beginning to wait, makes one iteration of their loop last."""

import asyncio
import time

import pytest

from tests.support.servers.transports import options_for
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import AsyncZkLock

pytestmark = [pytest.mark.servers("embedded"), pytest.mark.timing]

# After the long iteration, heartbeats queue behind the batch's requests, while the loop competes for the GIL with
# kazoo's thread, the proxy and the server. On a slow machine each takes up to a second, and the deadline needs four.
WORK_S = 0.04
SESSION_S = 6.0


@pytest.fixture(params=["plain", "tls", "borrowed", "no epoll"])
def client(request, make_coordinator, make_client, proxy, monkeypatch):
    # On a busy machine, a pause between two tasks would otherwise end the loop's turn by chance.
    monkeypatch.setattr("zkcoord._stores.zookeeper.session.reader.LOOP_READ_S", 0.1)
    if request.param == "borrowed":
        return make_coordinator(kazoo=make_client(timeout=SESSION_S))
    if request.param == "no epoll":
        monkeypatch.setattr("zkcoord._platform.has_epoll", lambda: False)
    return make_coordinator(proxy.hosts, session_timeout=SESSION_S, **options_for(request.param))


async def use(client, path):
    async with AsyncZkLock(path, client=client, timeout=PATIENCE_S):
        pass


def test_batch_keeps_its_lock_and_lets_another_loop_work(run, client, path):
    async def handle(number):
        time.sleep(WORK_S)
        await use(client, f"{path}/{number}")

    async def start_other_loop():
        others.append(in_thread(lambda: asyncio.run(use(client, f"{path}/other"))))

    async def check_other_loop():
        others[0].result(0)

    async def job():
        async with AsyncZkLock(f"{path}/job", client=client) as grant:
            batch = map(handle, range(int(1.25 * SESSION_S / WORK_S)))
            await asyncio.gather(next(batch), start_other_loop(), *batch, check_other_loop())
            grant.check()

    others = []
    in_thread(lambda: run(job())).result(PATIENCE_S)  # with TLS, a loop in the main thread never reads

    assert (SESSION_S, 1) == (client.session_timeout, client.session().connection_count)

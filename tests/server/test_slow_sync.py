"""`zkcoord serve --data` where every sync takes 200 ms: `kill -9` alone cannot show that anything was synced."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.servers.zk_raw import RawClient, create
from tests.support.waiting import PATIENCE_S
from zkcoord.server.codes import Code, Op

pytestmark = pytest.mark.timing

SYNC_S = 0.2
SLOW = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <unistd.h>
int fsync(int fd) { usleep(200000); return ((int (*)(int)) dlsym(RTLD_NEXT, "fsync"))(fd); }
int fdatasync(int fd) { usleep(200000); return ((int (*)(int)) dlsym(RTLD_NEXT, "fdatasync"))(fd); }
"""
CLIENTS = 64


@pytest.fixture
def hosts(tmp_path: Path, executable_tmp: None) -> Iterator[str]:
    if shutil.which("cc") is None:
        pytest.skip("no C compiler")
    source, library = tmp_path / "slow.c", tmp_path / "slow.so"
    source.write_text(SLOW)
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True, timeout=4 * PATIENCE_S
    )
    command = [sys.executable, "-m", "zkcoord", "serve", "--port", "0", "--data", str(tmp_path / "data")]
    environment = {**os.environ, "LD_PRELOAD": str(library)}
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as process:
        assert process.stdout is not None
        yield process.stdout.readline().decode().removeprefix("ZooKeeper on ").split(",")[0]
        process.kill()


def test_an_answer_waits_for_the_disk_and_many_wait_together(hosts: str) -> None:
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = list(pool.map(lambda _: RawClient(hosts, timeout_ms=40_000), range(CLIENTS)))
    alone_s, together_s = [], []
    for turn in range(3):
        began = time.monotonic()
        assert Code.OK == clients[0].call(Op.CREATE, create(f"/{turn}")).error
        alone_s.append(time.monotonic() - began)
        began = time.monotonic()
        for number, client in enumerate(clients):
            client.send(Op.CREATE, create(f"/{turn}-{number}"))
        assert {Code.OK} == {client.receive(Op.CREATE).error for client in clients}
        together_s.append(time.monotonic() - began)
    for client in clients:
        client.close()

    print(f"one create: {min(alone_s):.2f} s; {len(clients)} at once: {min(together_s):.2f} s")
    assert min(alone_s) >= SYNC_S
    assert min(together_s) < 5 * max(SYNC_S, *alone_s)

"""`run` under signals, gevent, forks and Django."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.system

FRONTS = "threads", "gevent", "asyncio"


@pytest.fixture
def stopping(server, producer, front, handler):
    """A service that has got its first signal while both workers were busy."""
    producer.put_many([b"work"] * 2)
    command = [sys.executable, str(Path(__file__).with_name("pool_service.py")), server.hosts, front, handler]
    with programs.start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as service:
        try:
            assert ["began\n"] * 2 == [service.stdout.readline() for _ in range(2)]
            assert producer.try_claim() is None
            service.send_signal(signal.SIGINT if handler == "ctrl-c" else signal.SIGTERM)
            assert "stopping\n" == service.stdout.readline()
            assert producer.try_claim() is None
            yield service
        finally:
            service.kill()


@pytest.mark.parametrize(
    ("front", "handler", "code"),
    [
        *((front, "stop", 0) for front in FRONTS),
        *((front, "ctrl-c", -signal.SIGINT) for front in FRONTS),
        *((front, "exit", 3) for front in FRONTS[:2]),
    ],
)
def test_a_signal_lets_the_running_items_finish(stopping, producer, code):
    producer.put(b"later")
    stopping.stdin.close()

    assert (code, "", 1) == (stopping.wait(PATIENCE_S), stopping.stdout.read(), producer.size())


@pytest.mark.timing
@pytest.mark.parametrize(("front", "handler"), [(front, "ctrl-c") for front in FRONTS])
def test_a_second_ctrl_c_does_not_wait_and_uses_up_no_attempt(stopping, producer):
    stopping.send_signal(signal.SIGINT)
    stopping.wait(PATIENCE_S)

    for _ in range(2):
        producer.claim(timeout=PATIENCE_S).ack()
    assert [] == producer.dead()


@pytest.mark.servers("embedded")
def test_a_forked_child_has_no_workers_and_can_run_its_own(run_script):
    printed = run_script("""
import os, threading, warnings
import zkcoord
from zkcoord.recipes import WorkQueue
warnings.simplefilter("ignore", DeprecationWarning)  # of forks and threads
zkcoord.configure(hosts=HOSTS)
began, go_on = threading.Event(), threading.Event()
with WorkQueue(ROOT + "/queue") as queue:
    queue.put_many([b"parent", b"child"])
    threading.Thread(target=queue.run, args=(lambda item: began.set() or go_on.wait(),)).start()
    began.wait()
    if not (child := os.fork()):
        queue.run(lambda item: print(item.data.decode(), queue.stop(), flush=True))
        os._exit(0)
    os.waitpid(child, 0)
    go_on.set()
    print(queue.stop(), queue.size())
""")
    assert "child True\nTrue 0\n" == printed


@pytest.mark.servers("embedded")
def test_djangos_connection_is_closed_after_each_item(run_script, tmp_path):
    printed = run_script(f"""
import asyncio, zkcoord
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connections
from zkcoord.recipes import AsyncWorkQueue, WorkQueue
settings.configure(DATABASES=dict(default=dict(ENGINE="django.db.backends.sqlite3", NAME={str(tmp_path / "db")!r})))
zkcoord.configure(hosts=HOSTS)
used = []

def work(item):
    used.append(connections["default"])
    used[-1].ensure_connection()
    queue.stop()

queue = WorkQueue(ROOT + "/queue")
queue.put_many([b"a", b"b"])
queue.run(work)
queue = AsyncWorkQueue(ROOT + "/queue")
asyncio.run(queue.run(sync_to_async(work)))
print([one.connection for one in used])
""")
    assert "[None, None]\n" == printed

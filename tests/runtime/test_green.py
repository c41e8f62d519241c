"""The real gevent, which patches before or after zkcoord is imported. `tests/hosts` has it under gunicorn."""

import importlib.util

import pytest

from tests.support.servers.tls import CERTIFICATE, KEY
from zkcoord.cli.commands.serve import server_tls
from zkcoord.server import EmbeddedServer

pytestmark = [
    pytest.mark.servers("embedded"),
    pytest.mark.skipif(not importlib.util.find_spec("gevent"), reason="gevent is in the extra `dev`"),
]

PATCH = "import gevent.monkey; gevent.monkey.patch_all(%s)\n"

APP = """
import os, sqlite3, zkcoord
from zkcoord import ConfigError, Coordinator, SqlLock, ZkLock, ZkSemaphore
from zkcoord.recipes import Group, OrderNumbers

zkcoord.configure(HOSTS + ROOT)
sql = SqlLock("/a", client=lambda: sqlite3.connect(os.environ["DB"]), timeout=30)
explicit = ZkLock("/a", client=Coordinator(HOSTS + ROOT), timeout=30)
locks = [explicit, sql, ZkLock("/b", timeout=30), ZkSemaphore("/c", permits=1, timeout=30)]
numbers = OrderNumbers("/numbers", block=2)
"""

USE = """
def work(lock, inside):
    with lock:
        inside.append(1)
        gevent.sleep(0.01)
        assert [inside.pop()] == [1] + inside, "two holders"

def at_once(*call):
    return [one.get() for one in [gevent.spawn(*call) for _ in range(4)]]

for lock in locks[int(os.environ["FIRST"]):]:
    at_once(work, lock, [])
    with lock:
        assert gevent.spawn(lock.try_acquire).get() is None
assert 4 == len(set(at_once(numbers.next)))
with Group("/group", "me") as group:
    assert ["me"] == list(group.members())
    at_once(work, explicit, [])
    import asyncio
    assert asyncio._get_running_loop() is None  # Django asks before each query

import sys
originals = {id(one) for names in gevent.monkey.saved.values() for one in names.values() if callable(one)}
# Nobody waits while holding this one. It is `BriefMutex`.
originals -= {id(zkcoord._runtime.mutex.RLock)}
ours = [module for name, module in list(sys.modules.items()) if name.startswith("zkcoord.")]
print([(module.__name__, key) for module in ours for key, one in vars(module).items() if id(one) in originals])
"""


#: One of its default integrations wraps each thread's ``run``.
SENTRY = """
import sentry_sdk
class Printer(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            print(event)
sentry_sdk.init("http://key@sentry.invalid/1", transport=Printer, spotlight=False, auto_enabling_integrations=False)
"""


@pytest.mark.parametrize(
    ("head", "first"),
    [
        (PATCH % "" + APP, 0),
        (APP + PATCH % "", 1),
        (APP + PATCH % "aggressive=False", 0),
        (PATCH % "" + SENTRY + APP, 0),
    ],
    ids=["before", "after", "after-with-epoll", "with-sentry"],
)
def test_each_greenlet_is_an_owner_and_no_blocking_name_is_left(run_script, tmp_path, head, first):
    assert "[]\n" == run_script(head + USE, DB=str(tmp_path / "db"), FIRST=str(first))


@pytest.mark.parametrize(
    ("middle", "advice"),
    [
        ("explicit.acquire().release()\n" + PATCH % "", "before the first lock"),
        (PATCH % "queue=False", "but not queue"),
    ],
    ids=["in-use", "in-part"],
)
def test_a_patch_that_cannot_work_is_refused(run_script, tmp_path, middle, advice):
    use = "for lock in locks:\n  try: lock.acquire()\n  except ConfigError as error: print(error)"

    assert 4 == run_script(APP + middle + use, DB=str(tmp_path / "db")).count(advice)


def test_tls_works_after_a_late_patch(run_script, tmp_path):
    (pem := tmp_path / "both.pem").write_text(KEY + CERTIFICATE)
    app = f"import zkcoord; zkcoord.configure(HOSTS, tls=True, ca=(pem := {str(pem)!r}), certfile=pem, keyfile=pem)\n"
    use = "print(zkcoord.ZkLock('/a').acquire(timeout=30).release())"

    with EmbeddedServer(tls=server_tls(str(pem), str(pem), str(pem))) as server:
        assert "True\n" == run_script(app + PATCH % "" + use, where=f"localhost:{server.port}")


@pytest.mark.parametrize(
    ("recipe", "use"),
    [
        ("Scheduler(once(ROOT, slot='1s')(lambda: print(recipe.stop())))", "recipe.run()"),
        ("Group(ROOT, 'me')", "with recipe: print('me' in recipe.members())"),
    ],
    ids=["scheduler", "group"],
)
def test_a_recipe_that_begins_with_a_thread_works_after_a_late_patch(run_script, hosts, recipe, use):
    app = f"from zkcoord.recipes import Group, Scheduler, once\nrecipe = {recipe}\n"

    assert "True\n" == run_script(app + PATCH % "" + use, ZKCOORD_HOSTS=hosts)


def test_hundreds_of_greenlets_send_at_the_same_moment(run_script):
    """Their wake-ups fill the socket of kazoo's thread."""
    printed = run_script(
        PATCH % ""
        + """
import zkcoord
zkcoord.configure(HOSTS + ROOT)

def write(number):
    with grant.transaction(45) as writes:
        writes.create(f"/{number}", b"")

with zkcoord.ZkLock("/lock") as grant:
    print(len([one.get() for one in [gevent.spawn(write, number) for number in range(500)]]))
"""
    )
    assert "500\n" == printed

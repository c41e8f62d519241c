"""Under gevent, the program's greenlets survive a fork. Those that are within a call of zkcoord stop in the child."""

from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

from tests.stores.every_store.conftest import hosts_of  # noqa: F401
from tests.support.faults.distant import Distant
from tests.support.servers.databases import Sentinel
from tests.support.subprocesses.profiling import ALLOW_PROFILING

pytestmark = pytest.mark.servers("embedded")

#: The child reports each function that could use a connection, and each call that ends there.
HEAD = """
import gevent.monkey; gevent.monkey.patch_all()
import gevent, gevent.event, inspect, logging, os, signal, sys, time
import zkcoord
logging.disable()
parent, wait_for_child = os.getpid(), gevent.monkey.get_original("os", "waitpid")
USES = {"send", "sendall", "recv", "recv_into", "connect", "shutdown", "execute", "finish", "consume_input"}

def say(*words):
    print(*words, flush=True)

def spy(frame, event, function):
    name = function.__name__ if event == "c_call" else frame.f_code.co_name
    is_closed = event == "call" and frame.f_code.co_flags & inspect.CO_GENERATOR
    if event in ("call", "c_call") and name in USES and not is_closed:
        say("a child has called", name)

def fork(in_child):
    '''No greenlet of the parent runs meanwhile, so each answer waits for the child to take it.'''
    if not (pid := gevent.os.fork_gevent()):
        sys.setprofile(spy)
        in_child()
        os._exit(0)
    if (code := os.waitstatus_to_exitcode(wait_for_child(pid, 0)[1])) < 0:
        say("a child has died of signal", -code)
    return code

def under_lock(name, function=lambda: "granted", timeout=30):
    return zkcoord.locked(f"{ROOT}/{name}", timeout=timeout)(function)()

def request(function, *arguments, **named):
    try:
        return function(*arguments, **named)
    except zkcoord.AcquireTimeoutError:
        return "busy"
    finally:
        if os.getpid() != parent:
            say("a call has ended in a child")

def hold(name):
    is_held = gevent.event.Event()
    gevent.spawn(under_lock, name, lambda: (is_held.set(), gevent.sleep(600)))
    is_held.wait()

def beside_forks(function, in_child, most):
    '''Fork wherever the function waits, also when it is about to be woken.'''
    def forks():
        for number in range(most):
            if not results:
                fork(in_child)
                gevent.sleep(number % 2 * 1e-9)
    results = []
    call = lambda: results.append(request(function))
    first, second = (call, forks) if os.environ["CALLER"] == "main" else (forks, call)
    other = gevent.spawn(second)
    if second is call:
        gevent.sleep(0)
    first()
    other.get()
    return results[0]
"""


@pytest.fixture
def run_on(run_script, hosts_of, hosts):  # noqa: F811
    def run(store, source, caller="other", before_import=""):
        url = hosts if store == "zookeeper" else hosts_of("redis" if store == "sentinel" else store)
        if store == "sentinel":
            watch = f"sentinel monitor shop 127.0.0.1 {urlsplit(url).port} 1"
            url = f"redis+sentinel://127.0.0.1:{stack.enter_context(Sentinel(watch)).port}/shop"
        elif port := urlsplit(url).port:  # a near server may answer before the caller has begun to wait
            url = url.replace(f":{port}", f":{stack.enter_context(Distant(port, 0.002)).port}")
        head = ALLOW_PROFILING + HEAD.replace("import zkcoord", f"{before_import}\nimport zkcoord")
        return run_script(head + source, ZKCOORD_HOSTS=url, CALLER=caller).splitlines()

    with ExitStack() as stack:
        yield run


#: The first call connects. Later ones send in the caller's own greenlet. The child outlives the last one's timeout.
CALLS = """
def linger():
    gevent.sleep(0.005)

def use_own_lock():
    gevent.sleep(0.4)
    sys.setprofile(None)
    say(under_lock("of-the-child"))

say(beside_forks(lambda: under_lock("first"), linger, 12))
say(*{beside_forks(lambda: under_lock("free"), linger, 4) for _ in range(5)})
hold("held")
waiter = gevent.spawn(request, under_lock, "held", timeout=0.3)
gevent.sleep(0.05)
fork(use_own_lock)
say(under_lock("last"))
"""


@pytest.mark.parametrize(
    ("store", "caller"),
    [
        *((store, "other") for store in ("zookeeper", "redis", "sentinel", "postgres", "mariadb", "sqlite")),
        *((store, "main") for store in ("zookeeper", "redis")),
    ],
)
def test_inherited_call_stops_and_the_parent_notices_nothing(run_on, store, caller):
    assert ["granted"] * 4 == run_on(store, CALLS, caller)


#: As OpenTelemetry's, this hook runs before zkcoord's, and waits.
EARLIER_HOOK = "os.register_at_fork(after_in_child=lambda: (sys.setprofile(spy), gevent.sleep(0.02)))"


@pytest.mark.parametrize("store", ["zookeeper", "redis", "postgres", "mariadb", "sqlite"])
def test_inherited_call_stops_before_an_earlier_hook_waits(run_on, store):
    assert ["granted"] * 4 == run_on(store, CALLS, before_import=EARLIER_HOOK)


HOOKS_RUN = """
from zkcoord._runtime import process
under_lock("first")
runs = []
process.on_fork_in_child(lambda: runs.append(1))
report = lambda: say(len(runs), getattr(gevent.getcurrent(), "switch_out", None) is own)
for own in None, lambda: None:
    if own:
        gevent.getcurrent().switch_out = own
    fork(lambda: (report(), fork(report)))
    report()
"""


@pytest.mark.parametrize("earlier", ["", EARLIER_HOOK], ids=["in turn", "early"])
def test_hooks_run_once_for_each_fork_and_leave_the_greenlet_as_it_was(run_on, earlier):
    assert ["1 True", "2 True", "0 True"] * 2 == run_on("sqlite", HOOKS_RUN, before_import=earlier)


#: A child kills the caller wherever that waits, as a hook of gunicorn may.
KILL = """
def kill():
    caller.kill(timeout=1)
    gevent.sleep(0.005)
    caller.dead or say("it lives")

for name in "first", "free", "held":
    if name == "held":
        hold(name)
    caller = gevent.spawn(under_lock, name)
    for _ in range(4):
        gevent.sleep(1e-9)
        caller.dead or fork(kill)
    say(caller.dead if name == "held" else caller.get())
"""


@pytest.mark.parametrize("store", ["zookeeper", "redis", "postgres", "mariadb"])
def test_child_can_kill_an_inherited_caller(run_on, store):
    assert ["granted", "granted", "False"] == run_on(store, KILL)


#: psycopg polls every 0.1 s. The loop is blocked for longer, so that this timeout is due behind the one that forks.
TIMEOUT_IS_DUE = """
under_lock("first")
for _ in range(3):
    caller = gevent.spawn(request, under_lock, "free")
    forker = gevent.spawn(lambda: (gevent.sleep(0.001), fork(lambda: gevent.sleep(0.005))))
    gevent.sleep(0)
    gevent.monkey.get_original("time", "sleep")(0.12)
    say(caller.get())
    forker.get()
"""


def test_timeout_that_is_due_at_the_fork_wakes_no_caller(run_on):
    assert ["granted"] * 3 == run_on("postgres", TIMEOUT_IS_DUE)


#: These wait without a request, as recipes do between two.
PAUSES = """
from zkcoord._runtime import clock, threads
under_lock("first")
for pause in lambda: clock.sleep(0.01), lambda: threads.OneShotEvent().wait_until(clock.now() + 0.01):
    beside_forks(pause, lambda: gevent.sleep(0.03), 1)

def own_code():
    under_lock("free")
    has_left.set()
    may_end.wait()
    return "goes on"

has_left, may_end = gevent.event.Event(), gevent.event.Event()
greenlet = gevent.spawn(own_code)
has_left.wait()
fork(lambda: (may_end.set(), say(greenlet.get(timeout=30))))
"""


def test_greenlet_stops_only_within_a_call(run_on):
    assert ["goes on"] == run_on("sqlite", PAUSES)


#: gevent's timers fire in order, so a child that sleeps for longer than zkcoord's has seen the warning.
WARNINGS = """
import multiprocessing
from zkcoord._runtime import greenlets, process
greenlets._LONG_LIVED_S, handler, said = 0.01, logging.Handler(), []
handler.emit = lambda record: said.append(record.zkcoord_fields)
logging.getLogger("zkcoord.callbacks").addHandler(handler)
logging.disable(logging.NOTSET)

def live(name):
    gevent.get_hub().loop.update_now()
    for _ in range(2):
        gevent.sleep(0.03)
    say(name, [fields["count"] for fields in said if "post_worker_init" in fields["hint"]])

hold("held")
fork(lambda: live("nobody waits"))
waiters = [gevent.spawn(under_lock, "held") for _ in range(2)]
gevent.sleep(0.05)
fork(lambda: live("worker"))
fork(lambda: (process.after_fork(), live("hooks run twice")))
fork(lambda: fork(lambda: live("daemon")))
child = multiprocessing.get_context("fork").Process(target=live, args=["multiprocessing"])
child.start()
child.join()
greenlets._LONG_LIVED_S = 600.0
fork(lambda: live("short-lived"))
live("parent")
"""


@pytest.mark.parametrize("store", ["zookeeper", "redis"])
def test_long_lived_child_warns_once_of_stopped_greenlets(run_on, store):
    assert [
        "nobody waits []",
        "worker [2]",
        "hooks run twice [2]",
        "daemon [2]",
        "multiprocessing []",
        "short-lived []",
        "parent []",
    ] == run_on(store, WARNINGS)


#: gevent ends a process through its main greenlet, which is within a call here.
EXIT = """
def leave():
    if len(codes) % 2:
        gevent.sleep(0.005)
    sys.exit(7)

def forks():
    for _ in range(4):
        codes.append(fork(leave))
        gevent.sleep(1e-9)

def hold_and_fork():
    is_held.set()
    while not any(waiter._waiter_entry.sequence for _, waiter in renewer.waiters.by_id.values()):
        gevent.sleep(0.005)
    forks()

from zkcoord._runtime import callbacks
from zkcoord._stores.leases.lease import _registry
callbacks._IDLE_S = 0.0  # as after a long wait: the pool would start a thread in the child
under_lock("first")
(renewer,), codes, is_held = _registry.all(), [], gevent.event.Event()
forker = gevent.spawn(forks)
try:
    while not forker.dead:
        under_lock("free")
    gevent.spawn(under_lock, "held", hold_and_fork)
    is_held.wait()
    under_lock("held")
except SystemExit as error:
    gevent.sleep(0.02)
    os._exit(error.code)
say(*codes)
"""


@pytest.mark.parametrize("store", ["redis", "mariadb"])
def test_child_can_exit_and_undoes_nothing_of_its_parent(run_on, store):
    assert ["7 7 7 7 7 7 7 7"] == run_on(store, EXIT)


#: The call goes on in the child, since its own thread has forked. That needs no gevent.
OWN_CALL = """
import os, signal, sys, threading, zkcoord
from zkcoord._stores.leases.acquire import LeaseAcquire

def fork(*_):
    if pid := os.fork():
        os.waitpid(pid, 0)
        grant.release()

def pause(*arguments):
    LeaseAcquire._sleep_until_poll = usual
    signal.raise_signal(signal.SIGUSR1)
    return usual(*arguments)

signal.signal(signal.SIGUSR1, fork)
usual, LeaseAcquire._sleep_until_poll = LeaseAcquire._sleep_until_poll, pause
grant = zkcoord.RedisLock(ROOT, owner="holder").acquire()
try:
    with zkcoord.RedisLock(ROOT, timeout=30):
        print("granted")
except zkcoord.ForeignProcessError:
    print("refused")
"""


def test_call_that_has_forked_is_refused_in_the_child(run_script, hosts_of):  # noqa: F811
    assert "refused\ngranted\n" == run_script(OWN_CALL, ZKCOORD_HOSTS=hosts_of("redis"))

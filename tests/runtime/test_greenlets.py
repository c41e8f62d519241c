"""Under the real gevent, zkcoord's threads are greenlets: they stop in a forked child, and swallow no signal."""

import pytest

from tests.stores.every_store.conftest import hosts_of  # noqa: F401
from tests.support.subprocesses.profiling import ALLOW_PROFILING

pytestmark = pytest.mark.servers("embedded")

HEAD = """
import gevent.monkey; gevent.monkey.patch_all()
import gevent, inspect, logging, os, signal, sys, threading, time
import zkcoord
from zkcoord import recipes
logging.disable()
client = os.environ["STORE"]
if client == "borrowed":
    from kazoo.client import KazooClient
    client = KazooClient(HOSTS)
    client.start()
elif client == "zookeeper":
    client = zkcoord.Coordinator(HOSTS)

def under_lock(name, function, timeout=30):
    return zkcoord.locked(f"{ROOT}/{name}", client=client, timeout=timeout)(function)()
"""


@pytest.fixture
def store(request, hosts_of):  # noqa: F811
    return request.param if request.param in ("zookeeper", "borrowed") else hosts_of(request.param)


#: Forks while a job runs, and while functions on our greenlets wait for locks. The child reports each function of
#: zkcoord, kazoo or a driver that could use a connection, and each step of the job.
FORK = """
parent, may_end, is_working = os.getpid(), threading.Event(), threading.Event()

@recipes.once(f"{ROOT}/job", slot="1s", client=client)
def job():
    try:
        while not may_end.is_set() and os.getpid() == parent:
            is_working.set()
            time.sleep(0.001)
    finally:
        if os.getpid() != parent:
            print("the job has gone on in a child", flush=True)

USES = {"send", "sendall", "recv", "recv_into", "connect", "shutdown", "execute", "finish"}

def spy(frame, event, function):
    name = function.__name__ if event == "c_call" else frame.f_code.co_name
    is_closed = event == "call" and frame.f_code.co_flags & inspect.CO_GENERATOR
    if event in ("call", "c_call") and name in USES and not is_closed:
        print("a child has called", name, flush=True)

def fork():
    if not (pid := os.fork()):
        sys.setprofile(spy)
        time.sleep(0.3)
        os._exit(0)
    if status := os.waitpid(pid, 0)[1]:
        print("a child has ended with status", status, flush=True)

def hold_and_fork():
    for _ in range(4):
        for name in ("held", *(f"free-{n}" for n in range(8))):
            threads.spawn(use, name)
        for _ in range(3):
            gevent.sleep(0.0005)
        fork()

def use(name):
    with user_call():
        under_lock(name, lambda: None)
        ended.release()

from zkcoord._runtime import threads
from zkcoord._runtime.user_code import user_call
ended = threading.Semaphore(0)
with recipes.Scheduler(job):
    is_working.wait()
    under_lock("held", hold_and_fork)
    print(all(ended.acquire(timeout=30) for _ in range(36)))
    may_end.set()
"""


@pytest.mark.parametrize("store", ["zookeeper", "borrowed", "redis", "postgres", "sqlite"], indirect=True)
def test_a_forked_child_runs_none_of_its_parents_greenlets(run_script, store):
    assert "True\n" == run_script(ALLOW_PROFILING + HEAD + FORK, STORE=store)


#: Sends itself a signal within one function call after the other, on any greenlet that is not the program's.
SIGNALS = """
import traceback

class TimeLimit(Exception):
    pass

kind = {"exit": SystemExit, "limit": TimeLimit}[os.environ["KIND"]]
def handler(*_):
    raise kind()
signal.signal(signal.SIGUSR1, handler)

LIBRARIES = "zkcoord", "kazoo", "redis", "psycopg"

def strike(frame, event, _):
    global left
    # Before `_run_own`, the greenlet is still starting in `threading`.
    is_ours = frame.f_globals.get("__name__", "").startswith(LIBRARIES) and frame.f_code.co_name != "_run_own"
    is_plain = not frame.f_code.co_flags & inspect.CO_GENERATOR  # no handler runs where a generator is dropped
    if event == "call" and is_plain and is_ours and gevent.getcurrent() not in programs:
        if left == 1 and any(one.f_code.co_name == "__del__" for one, _ in traceback.walk_stack(frame)):
            return  # Python drops the exceptions of a finalizer, such as redis-py's
        left -= 1
        if not left:
            places.append(f"{frame.f_code.co_filename}:{frame.f_code.co_name}")
            signal.raise_signal(signal.SIGUSR1)

def use(name):
    try:
        under_lock(name, lambda: gevent.sleep(0.001), timeout=1)
    except zkcoord.ZkCoordError:
        pass

under_lock("first", lambda: None)
places, arrived = [], []
for number in range(1, int(os.environ["CALLS"]), int(os.environ["STEP"])):
    left = number
    while left > 0:  # if the store answers at once, the callers leave little work to other greenlets
        users = [gevent.spawn(use, f"{number}-{n % 3}") for n in range(4)]
        programs = {gevent.getcurrent(), gevent.get_hub(), *users}
        try:
            sys.setprofile(strike)
            gevent.joinall(users)
            sys.setprofile(None)
            gevent.sleep(0.001)
        except kind:
            arrived.append(places[-1])
            gevent.joinall(users)
    if len(arrived) != len(places):
        print("lost in", places.pop())
print(len(places), under_lock("last", lambda: "works"))
"""


@pytest.mark.parametrize("kind", ["exit", "limit"])
@pytest.mark.parametrize("store", ["zookeeper", "redis", "postgres"], indirect=True)
def test_a_handlers_exception_reaches_the_program_from_any_greenlet(run_script, store, kind):
    assert "23 works\n" == run_script(
        ALLOW_PROFILING + HEAD + SIGNALS, STORE=store, KIND=kind, CALLS="300", STEP="13"
    )


CALLBACKS = """
def leave(*_):
    ran.set()
    sys.exit(3)

def interrupted(*_):
    signal.raise_signal(signal.SIGUSR1)

signal.signal(signal.SIGUSR1, lambda *_: 1 / 0)
for callback in (leave, interrupted):
    ran, lock = threading.Event(), zkcoord.ZkLock(f"{ROOT}/{callback.__name__}", client=client)
    try:
        grant = lock.acquire()
        grant.on_lost(callback)
        lock.break_holder(grant.token)
        ran.wait(30)
        gevent.sleep(0.01)
        print("goes on")
    except ZeroDivisionError:
        print("interrupted")
"""


def test_only_a_handlers_exception_leaves_a_callback(run_script):
    assert "goes on\ninterrupted\n" == run_script(HEAD + CALLBACKS, STORE="zookeeper")


#: Interrupts the program's own use of a lock at each point where a mutex that is Python code would stay locked.
MUTEXES = """
def strike(frame, event, _):
    global left
    place = event, frame.f_code.co_qualname
    if place in (("return", "_RLock.acquire"), ("call", "_RLock.__exit__")):
        if frame.f_back.f_globals["__name__"].startswith("zkcoord.") and gevent.getcurrent() is main:
            left -= 1
            if not left:
                raise SystemExit

main, left, number = gevent.getcurrent(), 0, 0
under_lock("first", lambda: None)
while not left:
    left = number = number + 1
    try:
        sys.setprofile(strike)
        under_lock(number, lambda: None)
    except SystemExit:
        pass
    sys.setprofile(None)
    gevent.spawn(under_lock, f"after-{number}", lambda: None).get(timeout=20)
print("works")
"""


@pytest.mark.parametrize("store", ["zookeeper", "redis", "postgres"], indirect=True)
def test_a_handlers_exception_leaves_no_mutex_locked(run_script, store):
    assert "works\n" == run_script(ALLOW_PROFILING + HEAD + MUTEXES, STORE=store)


FIRST_THREAD = """
from zkcoord._runtime import threads
may_end = threading.Event()
thread = threads.spawn(lambda: print(may_end.wait(30)))
under_lock("first", may_end.set)
thread.join(30)
"""


def test_the_first_lock_stops_no_greenlet(run_script, tmp_path):
    assert "True\n" == run_script(HEAD + FIRST_THREAD, STORE=f"sqlite:///{tmp_path}/locks.db")


#: The work ends only after the handler has returned, so a `stop` that waits there without a limit never returns.
STOPS = """
from zkcoord._runtime import threads

def terminate():
    signal.raise_signal(signal.SIGTERM)
    is_handled.set()

def work(*_):
    send(terminate)
    is_handled.wait()
    seen.append("finished")

def scheduler(path):
    recipe = recipes.Scheduler(recipes.once(path, slot="1s", client=client)(work))
    return recipe, recipe.run

def scheduler_block(path):
    recipe, _ = scheduler(path)
    def run():
        with recipe:
            is_handled.wait()
    return recipe, run

def leader(path):
    recipe = recipes.LeaderElection(path, client=client)
    return recipe, lambda: recipe.run(work)

def observed_standby(path):
    recipe, other = (recipes.LeaderElection(path, client=client) for _ in range(2))
    def observe():
        for _ in recipe.observe():
            while len(other.candidates(timeout=30)) < 2:
                time.sleep(0.01)
            work()
    def run():
        with other.lead():
            observer = gevent.spawn(observe)
            recipe.run(print)
            observer.get()
    return recipe, run

def partitioner(path):
    recipe = recipes.Partitioner(path, shards=1, client=client)
    return recipe, lambda: recipe.run(work)

def joining_partitioner(path):
    recipe = recipes.Partitioner(path, shards=1, id="taken", client=client)
    def watch():
        while not any(run.joining for run in recipe._runs.values()):
            time.sleep(0.01)
        work()
    def run():
        with recipes.Group(f"{path}/members", "taken", client=client):
            watcher = gevent.spawn(watch)
            recipe.run(print, timeout=None)
            watcher.get()
    return recipe, run

signal.signal(signal.SIGTERM, lambda *_: seen.append(recipe.stop(None)))
on_zookeeper = [partitioner, joining_partitioner] if os.environ["STORE"] == "zookeeper" else []
for make in scheduler, scheduler_block, leader, observed_standby, *on_zookeeper:
    places = {"hub": gevent.get_hub().loop.run_callback, "own": threads.spawn}
    if make in (scheduler, scheduler_block):
        places["greenlet"] = gevent.spawn
    for place, send in places.items():
        seen, is_handled = [], threading.Event()
        recipe, run = make(f"{ROOT}/{make.__name__}-{place}")
        run()
        is_handled.clear()
        send(terminate)
        is_handled.wait()
        assert [False, "finished", True] == seen, (make, place, seen)
print("stopped")
"""


@pytest.mark.parametrize("store", ["zookeeper", "redis", "postgres"], indirect=True)
def test_stop_in_a_handler_freezes_no_recipe(run_script, store):
    assert "stopped\n" == run_script(HEAD + STOPS, STORE=store)


#: A handler that exits after `stop` relies on this wait.
WAITS = """
def work(*_):
    is_working.set()
    is_stopping.wait()
    seen.append("finished")

def stop(*_):
    is_stopping.set()
    seen.append(recipe.stop(None))

signal.signal(signal.SIGTERM, stop)
scheduler = recipes.Scheduler(recipes.once(f"{ROOT}/job", slot="1s", client=client)(work))
election = recipes.LeaderElection(f"{ROOT}/leader", client=client)
for recipe in scheduler, election, recipes.Partitioner(f"{ROOT}/shards", shards=1, client=client):
    seen, is_working, is_stopping = [], threading.Event(), threading.Event()
    recipe.start() if recipe is scheduler else gevent.spawn(recipe.run, work)
    is_working.wait()
    gevent.spawn(lambda: signal.raise_signal(signal.SIGTERM)).get()
    print(*seen)
"""


def test_stop_waits_in_a_handler_that_interrupts_the_users_greenlet(run_script):
    assert "finished True\n" * 3 == run_script(HEAD + WAITS, STORE="zookeeper")


OWN_HANDLER = """
def stop():
    is_stopping.set()
    stopped.set(election.stop(None))

def lead(term):
    os.kill(os.getpid(), signal.SIGTERM)
    is_stopping.wait()

is_stopping, stopped = threading.Event(), gevent.event.AsyncResult()
election = recipes.LeaderElection(ROOT, client=client)
gevent.signal_handler(signal.SIGTERM, stop)
election.run(lead)
print(stopped.get())
"""


def test_stop_waits_in_gevents_own_handler(run_script):
    assert "True\n" == run_script(HEAD + OWN_HANDLER, STORE="zookeeper")


EXITS = """
def exit_once(number, frame):
    signal.signal(number, signal.SIG_IGN)
    sys.exit(0)

def work():
    signal.setitimer(signal.ITIMER_REAL, 0.05)
    time.sleep(30)

for number, handler in enumerate([lambda *_: sys.exit(0), exit_once]):
    signal.signal(signal.SIGALRM, handler)
    job = recipes.once(f"{ROOT}/{number}", slot="first", retry_delay=0, client=client)
    try:
        job(work)()
    except SystemExit:
        print(job(lambda: "repeated")())
"""


def test_an_exit_by_a_handler_in_the_hub_is_no_success(run_script):
    assert "repeated\n" * 2 == run_script(HEAD + EXITS, STORE="zookeeper")


OWN_EXITS = """
def leave(reason, where):
    sys.exit(0)

for reason in "idle", 0:
    job = recipes.once(f"{ROOT}/{reason}", slot="first", retry_delay=0, client=client)
    try:
        job(lambda: leave(reason, inspect.currentframe()))()
    except SystemExit:
        print(job(lambda: "repeated")())
"""


def test_an_exit_by_a_helper_that_takes_a_frame_is_a_success(run_script):
    assert "None\n" * 2 == run_script(HEAD + OWN_EXITS, STORE="zookeeper")

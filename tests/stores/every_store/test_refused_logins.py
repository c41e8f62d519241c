"""
A client that was never admitted gets its error at once from each public call, however long the call may wait.

The calls are those of ``test_one_try.py``, which checks that none is missing. A client that was admitted waits for the
refusal to end; ``test_lasting_loops.py`` shows that for the long-running loops.
"""

from contextlib import ExitStack
from functools import partial
from urllib.parse import urlsplit

import pytest
from celery import Celery
from kazoo.client import KazooClient
from kazoo.exceptions import AuthFailedError

from tests.promises.test_one_try import OTHER_TRIES, REFUSED, TRIES, TRIES_ANYWHERE, User
from tests.stores.zookeeper.coordinator.test_acquire_errors import answering
from tests.support.front_ends.fronts import FRONTS, Tasks
from tests.support.servers.stores import IS_FULL
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, Coordinator, LoginRefusedError, compat
from zkcoord.celery import UniqueTask
from zkcoord.server import EmbeddedServer

#: A call that retries until this timeout fails the test, which waits only for `PATIENCE_S`.
HOUR_S = 3600

#: ZooKeeper's error code if it requires a login.
LOGIN_REQUIRED = -124

#: It sends no request, so it succeeds on a server that refuses only requests. ``test_acquire_errors.py`` tests it.
CONNECT = "Coordinator.connect"

#: Only a client that was admitted can get the objects of these calls.
NEED_ADMISSION = {
    "Grant.verify",
    "Grant.transaction",
    "Term.proclaim",
    "DoubleBarrier.leave",
    "Group.update",
    "Group.leave",
    "Registration.update",
    "Item.ack",
    "Item.nack",
    "Kept.change",
    "Kept.delete",
}


def without_timeout(name, *arguments, **keywords):
    """A row for a method that takes no timeout. `arguments` are the method's, and `keywords` those of the class."""
    kind, _, attribute = name.partition(".")
    return {name: lambda user: ignoring_timeout(getattr(user.new(kind, **keywords), attribute), *arguments)}


def ignoring_timeout(method, *arguments, **keywords):
    return lambda timeout: method(*arguments, **keywords)


def first_state(user, make_states, timeout):
    return anext(make_states()) if user.tasks else next(make_states())


CALLS = {
    **{name: row for name, row in (TRIES | REFUSED).items() if name not in NEED_ADMISSION | {CONNECT}},
    "follow": OTHER_TRIES["follow"],
    # The rows of these two write something first.
    "Barrier.open": lambda user: user.new("Barrier").open,
    "WorkQueue.claim": lambda user: user.new("WorkQueue").claim,
    "Group.follow": lambda user: partial(user.keep(user.call(user.new("Group").follow)).wait_for, bool),
    **without_timeout("WorkQueue.try_claim"),
    **without_timeout("RateLimit.try_acquire", count=5, per=1),
    "Reservation.try_acquire": lambda user: ignoring_timeout(
        user.new("Reservation").try_acquire, "a", ttl=60
    ),
    "LeaderElection.run": lambda user: ignoring_timeout(user.new("LeaderElection").run, user.work),
    "LeaderElection.observe": lambda user: partial(first_state, user, user.new("LeaderElection").observe),
    "WorkQueue.run": lambda user: ignoring_timeout(user.new("WorkQueue").run, user.work),
    "ServiceRegistry.watch": lambda user: partial(
        first_state, user, partial(user.new("ServiceRegistry").watch, "shop")
    ),
}

ON_ANY_STORE = [
    *(name for name in TRIES_ANYWHERE if name in CALLS),
    "Lock.queue",
    "Semaphore.queue",
    "Semaphore.available",
    "Semaphore.resize",
    "LeaderElection.candidates",
    "LeaderElection.run",
    "LeaderElection.observe",
    "RateLimit.try_acquire",
    "Reservation.try_acquire",
    "Group.join",
    "Group.members",
    "Group.follow",
    "Partitioner.run",
    "WorkerId",
]


@pytest.fixture(params=FRONTS)
def tasks(request):
    with ExitStack() as stack:
        yield stack.enter_context(Tasks()) if request.param == "asyncio" else None


@pytest.fixture(scope="module", params=["requires a login", "refuses the login"])
def new_coordinator(request):
    """The first server grants a session, and closes it at the first request. The second refuses at the connect."""
    if request.param == "requires a login":
        with answering(LOGIN_REQUIRED) as hosts:
            yield partial(Coordinator, hosts)
    else:
        with EmbeddedServer() as server:
            yield partial(Coordinator, server.hosts, auth=[("unknown", "example")])


@pytest.fixture(params=["redis", "postgres", *["mariadb"] * IS_FULL])
def url_of_a_stranger(request, hosts_of):
    parts = urlsplit(hosts_of(request.param))
    return parts._replace(netloc=f"stranger:example@127.0.0.1:{parts.port}").geturl()


def errors_of(user, name):
    """Return the errors of the client's first call, and of one that it makes when it knows of the refusal."""
    calls = [partial(user.call, CALLS[name](user), timeout=HOUR_S) for _ in range(2)]
    return [in_thread(call).exception(PATIENCE_S) for call in calls]


@pytest.mark.parametrize("name", CALLS)
def test_zookeepers_refusal_ends_each_call(new_coordinator, tasks, name):
    with new_coordinator() as client, User(tasks, client) as user:
        errors = errors_of(user, name)

    assert [LoginRefusedError, LoginRefusedError] == [type(error) for error in errors]


@pytest.mark.parametrize("name", ON_ANY_STORE)
def test_another_stores_refusal_ends_each_call(url_of_a_stranger, tasks, name):
    with User(tasks, url_of_a_stranger, store="") as user:
        errors = errors_of(user, name)

    assert [ConfigError, ConfigError] == [type(error) for error in errors]
    assert all("the server rejects this client" in str(error) for error in errors)


@pytest.mark.parametrize("timeout", [None, HOUR_S])
@pytest.mark.parametrize("kind", [compat.Lock, compat.ReadLock, compat.WriteLock])
def test_a_lock_for_kazoo_raises_kazoos_error(kind, timeout):
    with answering(LOGIN_REQUIRED) as hosts, ExitStack() as stack:
        client = KazooClient(hosts)
        client.start(PATIENCE_S)
        stack.callback(client.close)
        stack.callback(client.stop)

        error = in_thread(kind(client, "/a").acquire, True, timeout).exception(PATIENCE_S)

    assert isinstance(error, AuthFailedError)


def test_wait_out_raises_a_refused_login(tasks):
    user = User(tasks, client=None)

    with pytest.raises(LoginRefusedError):
        user.call(user.find("wait_out"), LoginRefusedError("refused"), 1)


def test_a_unique_task_is_not_sent(use, monkeypatch):
    def build(): ...

    monkeypatch.setattr("zkcoord.celery.DEFAULT_TIMEOUT_S", HOUR_S)
    app = Celery(broker="memory://", set_as_current=False)
    task = app.task(base=UniqueTask, shared=False, unique="/a", unique_ttl=60, unique_until="start")(build)
    with answering(LOGIN_REQUIRED) as hosts:
        use(hosts)
        error = in_thread(task.delay).exception(PATIENCE_S)
        Coordinator.of().close()

    assert isinstance(error, LoginRefusedError)


def test_the_calls_of_a_client_that_was_admitted_wait_for_the_refusal_to_end(tasks, caplog):
    names = [
        "RateLimit.acquire",
        "RateLimit.pause",
        "Reservation.acquire",
        "Reservation.holders",
        "Reservation.renew",
        "Reservation.release",
        "Lock.queue",
        "ConfigWatch.wait_for",
        "once",
    ]
    with EmbeddedServer() as server, Coordinator(server.hosts) as client, ExitStack() as stack:
        client.connect(PATIENCE_S)
        wait_until(lambda: client.admission.was_admitted)
        client.client.auth_data.add(("unknown", "example"))
        server.expire(client.session_id)
        wait_until(lambda: "session.refused" in caplog.text)

        calls = {}
        for name in names:
            user = stack.enter_context(User(tasks, client))
            calls[name] = in_thread(partial(user.call, CALLS[name](user), timeout=HOUR_S))
        refusals = client.admission._serious_refusal_count
        wait_until(lambda: client.admission._serious_refusal_count >= refusals + 2)
        client.client.auth_data.clear()

        assert dict.fromkeys(names) == {name: call.exception(PATIENCE_S) for name, call in calls.items()}

"""A process warns when it undoes another client's change of its registration or member."""

from contextlib import ExitStack

import pytest

from tests.support.faults.sessions import end_session
from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.recipe_helpers import in_tasks, on_threads
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord._stores.zookeeper.znodes import persistent_znode as _upkeep
from zkcoord.recipes import Group, ServiceInstance, ServiceRegistry

pytestmark = pytest.mark.servers("embedded")


@pytest.fixture(params=["threads", "asyncio"])
def make(request):
    with Tasks() as tasks:
        yield on_threads if request.param == "threads" else in_tasks(tasks)


@pytest.fixture
def znode(path):
    return f"{path}/orders/one"


@pytest.fixture(params=["member", "registration"])
def update(request, make, coordinator, path):
    """Keeps `znode`. ``update(text)`` changes it as its own process does."""
    with ExitStack() as stack:
        if request.param == "member":
            yield stack.enter_context(make(Group, f"{path}/orders", "one", client=coordinator)).update
        else:
            registry = make(ServiceRegistry, path, client=coordinator)
            stack.callback(registry.close)
            registration = registry.register(ServiceInstance("orders", "host", 80, id="one"))
            yield lambda text: registration.update(payload=text)


def warnings(caplog):
    return [one.zkcoord_fields for one in caplog.records if one.getMessage().startswith("znode.restored")]


@pytest.mark.parametrize("has_time_passed", [False, True])
def test_edits_are_logged_at_a_limited_rate(update, zk, znode, caplog, monkeypatch, has_time_passed):
    if has_time_passed:
        monkeypatch.setattr(_upkeep, "_WARN_EVERY_S", 0.0)
    own, _ = zk.get(znode)

    for _ in range(3):
        zk.set(znode, b"{}")
        wait_until(lambda: own == zk.get(znode)[0])

    assert [{"path": znode, "change": "edited"}] * (3 if has_time_passed else 1) == warnings(caplog)


def test_deletion_is_logged(update, zk, znode, caplog):
    zk.delete(znode)

    assert [{"path": znode, "change": "deleted"}] == wait_until(lambda: warnings(caplog))
    assert zk.exists(znode)


@pytest.mark.slow
def test_own_updates_and_a_new_session_are_not_logged(update, coordinator, hosts, zk, znode, caplog):
    def update_often(name):
        for number in range(10):
            update(f"{name}-{number}")

    for one in [in_thread(update_often, name) for name in "abc"]:
        one.result(PATIENCE_S)
    before = zk.exists(znode).czxid
    end_session(coordinator.client, hosts)
    wait_until(lambda: (stat := zk.exists(znode)) and stat.czxid > before)
    update("last")

    assert [] == warnings(caplog)

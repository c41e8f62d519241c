"""The advice of the guide to settings, services and barriers holds."""

import json

import pytest

from tests.support.checks.manual import DOCS
from tests.support.subprocesses.doc_pages import python_blocks
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from zkcoord.recipes import ConfigWatch, ServiceInstance, ServiceRegistry, WaitTimeoutError

#: For each of kazoo's watches: the options that replace it, and the value that the page promises.
WATCHES = {
    "DataWatch": ({}, b"root"),
    "ChildrenWatch": ({"children": True}, {"shop": b"open"}),
    "TreeCache": ({"tree": True}, {"": b"root", "shop": b"open", "shop/search": b"on"}),
}


@pytest.mark.parametrize(("options", "value"), WATCHES.values(), ids=WATCHES)
def test_config_watch_replaces_a_watch_of_kazoo(coordinator, zk, root, options, value):
    seen = []

    def on_change(config):
        seen.append(config.value)
        return False  # would end kazoo's watch

    with ConfigWatch(root, on_change, client=coordinator, **options):
        assert [None] == wait_until(lambda: seen)
        zk.create(f"{root}/shop/search", b"on", makepath=True)
        zk.set(root, b"root")
        zk.set(f"{root}/shop", b"open")
        wait_until(lambda: value == seen[-1])
        zk.delete(root, recursive=True)
        wait_until(lambda: seen[-1] is None)


def test_only_its_own_process_drains_an_instance(make_coordinator, zk, root):
    instance, znode = ServiceInstance("orders", "10.0.0.1", 8080, id="a"), f"{root}/orders/a"
    with (
        ServiceRegistry(root, client=make_coordinator()) as service,
        ServiceRegistry(root, client=make_coordinator()) as client,
    ):
        registration = service.register(instance)
        assert instance == client.pick("orders")

        registration.update(enabled=False)
        wait_until(lambda: client.pick("orders") is None)
        assert [False] == [one.enabled for one in client.instances("orders")]
        registration.update(enabled=True)
        wait_until(lambda: instance == client.pick("orders"))

        zk.set(znode, json.dumps({**json.loads(zk.get(znode)[0]), "enabled": False}).encode())
        wait_until(lambda: (instance,) == client.instances("orders"))
        zk.delete(znode)
        wait_until(lambda: (instance,) == client.instances("orders"))


@pytest.mark.timing
def test_worker_that_starts_before_the_migration_waits_for_its_schema(zk_default):
    (code,) = [one.code for one in python_blocks(DOCS / "howto/recipes.md") if "wait_for_schema" in one.code]
    exec(code, page := {})
    worker = in_thread(page["wait_for_schema"], 2)

    with pytest.raises(WaitTimeoutError):
        page["wait_for_schema"](2, ANSWER_S)
    page["announce_schema"](1)
    with pytest.raises(WaitTimeoutError):
        page["wait_for_schema"](2, ANSWER_S)
    page["announce_schema"](2)

    worker.result(PATIENCE_S)

"""The commands and the exporter beside a work queue: they count its items, and do not walk over them."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from kazoo.security import make_acl

from tests.support.samples.members import add_member, identity
from tests.support.waiting import wait_until
from zkcoord._stores.zookeeper.monitoring.requests import MultiRead
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.admin import ZkAdmin
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.exporter.metrics import LockCollector
from zkcoord.cli.exporter.scrape import Scraper
from zkcoord.recipes import Barrier, DoubleBarrier, WorkQueue, once

pytestmark = pytest.mark.servers("embedded", "real")

OLD_ITEM = f"q-0100-0-0-{'a' * 24}-0000000000"


@pytest.fixture
def queue(coordinator, root):
    """A queue with two dead letters and four items, of which one is claimed and one delayed."""
    with WorkQueue(f"{root}/app/mail", client=coordinator, max_attempts=1) as queue:
        for priority in (100, 100, 100, 100, 200):
            queue.put(b"", priority=priority)
        queue.put(b"", delay=3600)
        queue.claim().nack()
        queue.claim().nack()
        with queue.claim():
            yield queue


@pytest.fixture
def items_read(queue, zk, proxy):
    """Return a function that says whether a read through the proxy has named an item, claim or dead letter."""
    directories = [f"{queue.path}/{name}" for name in ("items/0100", "claims", "dead")]
    paths = [f"{directory}/{name}" for directory in directories for name in zk.get_children(directory)]
    rules = [proxy.cut_before(MultiRead.type, path=path) for path in paths]
    return lambda: any(rule.struck for rule in rules)


def scraper_of(coordinator, root):
    coordinator.connect(30)
    return Scraper(ZkAdmin(CliSettings(), coordinator), root, 30.0)


def gauges(scraper, root, depth=None):
    return {
        (sample.name, sample.labels["path"].removeprefix(root)): sample.value
        for family in LockCollector(scraper, root, depth).collect()
        for sample in family.samples
        if "path" in sample.labels
    }


@pytest.mark.parametrize(
    "line",
    [
        *("locks", "jobs --check", "top --once", "deadlocks", "elections", "sessions", "doctor", "queues"),
        *("gc --older-than 0 --delete", "why {}/consumers --root", "why {}/missing --root"),
    ],
)
def test_no_command_walks_over_the_items(zkcoord, coordinator, queue, items_read, proxy, root, line):
    once(f"{root}/job", slot="day", client=coordinator)(lambda: None)()

    code, _, err = zkcoord(*line.format(queue.path).split(), root, at=proxy.hosts)

    assert (exit_codes.OK, False) == (code, items_read()), err


def test_tree_shows_the_items(zkcoord, queue, root):
    assert queue.put(b"") in zkcoord("tree", root)[1]


def test_gc_keeps_an_item_without_data_that_was_claimed(zkcoord, queue, root):
    zkcoord("gc", root, "--older-than", "0", "--delete")

    assert 4 == queue.size()


@pytest.mark.parametrize("line", ["locks", "top --once"])
def test_consumers_and_locks_with_the_names_of_a_queue_are_listed(zkcoord, queue, zk, root, line):
    locks = {f"{root}/shop/{name}/1" for name in ("items", "claims", "dead", "consumers")}
    for lock in locks:
        add_member(zk, lock)
    zk.set(f"{root}/shop", b'{"uses": "work-queue"}')

    listed = json.loads(zkcoord(*line.split(), root, "--json")[1])

    assert {f"{queue.path}/consumers", *locks} == {lock["path"] for lock in listed}


def test_queues_counts_as_size_does(zkcoord, queue, zk, root):
    zk.create(f"{queue.path}/items/{OLD_ITEM}")
    zk.ensure_path(f"{root}/shop/items/1")

    assert 5 == queue.size()
    assert (0, f"QUEUE\tITEMS\tCLAIMED\tDEAD\n{queue.path}\t5\t1\t2\n", "") == zkcoord("queues", root)
    assert [{"path": queue.path, "items": 5, "claimed": 1, "dead": 2}] == json.loads(
        zkcoord("queues", queue.path, "--json")[1]
    )


@pytest.mark.parametrize(("version", "counts"), [(1, "1\t-\t0"), (2, "1\t0\t0"), (3, "-\t-\t-")])
def test_queues_says_what_it_knows_of_each_format(zkcoord, zk, path, version, counts):
    zk.ensure_path(f"{path}/items/{OLD_ITEM}")
    zk.set(path, json.dumps({"v": version, "recipe": "work-queue"}).encode())

    assert f"{path}\t{counts}" == zkcoord("queues", path)[1].splitlines()[1]


@pytest.mark.parametrize("name", ["items", "items/0200"])
def test_count_that_may_not_be_read_is_unknown(zkcoord, queue, zk, root, name):
    secret = f"{queue.path}/{name}"
    zk.set_acls(secret, [make_acl("world", "anyone", admin=True)])
    try:
        _, out, err = zkcoord("queues", root)
    finally:
        zk.set_acls(secret, [make_acl("world", "anyone", all=True)])

    assert out.endswith("\t-\t1\t2\n")
    assert secret in err


def test_exporter_follows_the_counts(make_coordinator, coordinator, queue, items_read, proxy, zk, root):
    scraper = scraper_of(make_coordinator(proxy.hosts), root)

    def counts(path, depth=None):
        found = gauges(scraper, root, depth)
        return [found.get((f"zkcoord_queue_{name}", path)) for name in ("items", "claimed", "dead")]

    assert [4, 1, 2] == counts("/app/mail")
    queue.put(b"")
    WorkQueue(f"{root}/app/sms", client=coordinator).put(b"")
    assert ([5, 1, 2], [1, 0, 0], [6, 1, 2]) == (counts("/app/mail"), counts("/app/sms"), counts("/app", 1))
    zk.delete(f"{root}/app/sms", recursive=True)
    assert [None] * 3 == counts("/app/sms")
    assert not items_read()


def test_age_of_a_consumer_is_not_paired_with_the_waiters_of_other_locks(coordinator, queue, root):
    scraper = scraper_of(coordinator, root)

    assert ("zkcoord_lock_hold_age_seconds", "/app/mail/consumers") in gauges(scraper, root)
    assert ("zkcoord_lock_hold_age_seconds", "/app") not in gauges(scraper, root, 1)


@pytest.mark.parametrize("is_queue", [True, False])
def test_idle_workers_are_no_finding_but_a_semaphore_of_that_name_is(
    zkcoord, coordinator, zk, path, is_queue
):
    if is_queue:
        WorkQueue(path, client=coordinator).size()
    zk.create(f"{path}/consumers/idle", b'{"v":1,"permits":1}', makepath=True)
    # An operator waits for the write lock. The first idle worker queues behind it, and the second is a consumer.
    for name, marker, thread in (
        ("consumers", "-__READ__", "second"),
        ("consumers", "-__WRIT__", "operator"),
        ("consumers", "-__READ__", "first"),
        ("consumers/idle", "-permit-", "first/1"),
        ("consumers/idle", "-permit-", "second/1"),
    ):
        add_member(zk, f"{path}/{name}", marker, identity(host="h", boot="b", pid=1, thread={"key": thread}))
    scraper = scraper_of(coordinator, path)

    reported = (
        "foreign child" in zkcoord("doctor", path)[1],
        zkcoord("deadlocks", path)[0],
        sum(scraper.scrape().deadlocks),
        gauges(scraper, path)["zkcoord_lock_waiters", "/consumers/idle"],
    )

    assert (0 if is_queue else 1,) * 4 == reported


@pytest.mark.parametrize("command", ["why", "holders"])
def test_path_of_a_queue_or_barrier_is_called_so(zkcoord, coordinator, queue, root, command):
    Barrier(f"{root}/gate", client=coordinator).shut()
    kinds = {queue.path: "work queue", f"{root}/gate": "barrier", f"{root}/phase": "double barrier"}
    with DoubleBarrier(f"{root}/phase", count=1, client=coordinator).inside():
        for path, kind in kinds.items():
            code, out, err = zkcoord(command, path)

            assert (exit_codes.OK, "") == (code, out)
            assert err.startswith(f"{path} is a {kind}, not a lock")
            assert "nobody" not in err


@pytest.mark.slow
def test_pools_that_wait_for_items_look_healthy(zkcoord, coordinator, make_coordinator, path):
    queues = [WorkQueue(path, client=make_coordinator()) for _ in range(4)]
    scraper = scraper_of(coordinator, path)
    with ThreadPoolExecutor(len(queues)) as threads, ExitStack() as stack:
        for queue in queues:
            stack.enter_context(queue).put(b"")
            stack.callback(queue.stop)
            threads.submit(queue.run, lambda item: None, workers=2)
        wait_until(lambda: any(row.waiters for row in scraper.scrape().rows))

        assert not any(value for (name, _), value in gauges(scraper, path).items() if "_wait" in name)
        assert "foreign child" not in zkcoord("doctor", path)[1]
        assert (exit_codes.OK, "", f"no deadlock under {path}\n") == zkcoord("deadlocks", path)


def test_exporter_notices_a_record_that_comes_after_the_directories(coordinator, zk, root):
    for name in ("items", "claims", "consumers", "dead"):
        zk.ensure_path(f"{root}/mail/{name}")
    scraper = scraper_of(coordinator, root)
    scraper.scrape()

    WorkQueue(f"{root}/mail", client=coordinator).put(b"")

    assert 1 == gauges(scraper, root).get(("zkcoord_queue_items", "/mail"))


def test_doctor_checks_sequence_and_acl_of_the_idle_line(zkcoord, coordinator, zk, path):
    WorkQueue(path, client=coordinator).size()
    line = f"{path}/consumers/idle"
    add_member(zk, line, "-permit-")
    zk.create(f"{line}/{zk.get_children(line)[0][:-10]}2000000000")

    findings = json.loads(zkcoord("doctor", path, "--json")[1])

    assert {"sequence", "acl"} == {one["check"] for one in findings if one["where"] == line}
